"""Find checkpoints by their content hash.

The file index is a small SQLite database in the user's cache folder. It maps the path of each checkpoint that this
machine has hashed to that hash, so that a recipe's source files can be found again. The index is only a cache and may
be deleted at any time. An entry is valid only while the file's size and timestamps are unchanged, and a merge hashes
every file again as it reads it.
"""

from __future__ import annotations

import contextlib
import json
import os
import sqlite3
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path

from spikemesh.checkpoint.io.filenames import STANDARD_STEM, is_index, parse_stem
from spikemesh.checkpoint.io.hashing import CONTENT, HashKind
from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.checkpoint.io.source import Checkpoint, FileStamp
from spikemesh.errors import CheckpointError, InvalidData, MissingPackage

CACHE_VARIABLE = "SPIKEMESH_CACHE"
LOCK_TIMEOUT_S = 2.0
"""How long to wait for another process that is writing to the index."""
MAX_LISTED = 3
CHECKPOINT_SUFFIXES = frozenset((".safetensors", ".pt", ".pth", ".bin", ".ckpt"))

FileKey = tuple[str, ...]
"""Identifies a file in a recipe: `(content hash,)` for a checkpoint, `(content hash, config hash)` for an adapter."""


def get_cache_folder() -> Path | None:
    """Return `$SPIKEMESH_CACHE`, or else `spikemesh` in the user's cache folder, or None if there is no home folder."""
    if configured := os.environ.get(CACHE_VARIABLE):
        return Path(configured)
    if configured := os.environ.get("XDG_CACHE_HOME"):
        return Path(configured) / "spikemesh"
    try:
        return Path.home() / ".cache" / "spikemesh"
    except RuntimeError:
        return None


class FileIndex:
    """The cache of checkpoint hashes. If the database is unusable, writes are ignored and lookups find nothing."""

    def __init__(self, folder: Path | None = None) -> None:
        self._folder = folder or get_cache_folder()

    def record(self, checkpoint: Checkpoint, digest: str, kind: HashKind = CONTENT) -> None:
        """Store the hash of a checkpoint, together with the size and timestamps that its files had when opened."""
        if not checkpoint.files:  # an in-memory state dict
            return
        with self._open() as database:
            if database is not None:
                row = (_encode_path(checkpoint.path), kind.name, _encode_stamps(checkpoint.files), digest)
                database.execute("INSERT OR REPLACE INTO hashes VALUES (?, ?, ?, ?)", row)

    def get_hash(self, checkpoint: Checkpoint, kind: HashKind = CONTENT) -> str | None:
        """Return the stored hash of a checkpoint, or None if there is none or its files have changed."""
        row = None
        if not checkpoint.files:
            return None
        with self._open() as database:
            if database is not None:
                row = database.execute(
                    "SELECT files, hash FROM hashes WHERE path = ? AND kind = ?",
                    (_encode_path(checkpoint.path), kind.name),
                ).fetchone()
        return row[1] if row is not None and row[0] == _encode_stamps(checkpoint.files) else None

    def find(self, content_hash: str) -> Path | None:
        """Return the path of an unchanged checkpoint with this content hash, or None."""
        rows: list[tuple[bytes, str]] = []
        with self._open() as database:
            if database is not None:
                rows = database.execute(
                    "SELECT path, files FROM hashes WHERE hash = ? AND kind = ? ORDER BY path",
                    (content_hash, CONTENT.name),
                ).fetchall()
        return next((Path(os.fsdecode(path)) for path, files in rows if _are_unchanged(files)), None)

    @contextlib.contextmanager
    def _open(self) -> Iterator[sqlite3.Connection | None]:
        database = self._connect()
        if database is None:
            yield None
            return
        with contextlib.closing(database), contextlib.suppress(sqlite3.Error), database:
            yield database

    def _connect(self) -> sqlite3.Connection | None:
        if self._folder is None:
            return None
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            database = sqlite3.connect(self._folder / "checkpoints.sqlite", timeout=LOCK_TIMEOUT_S)
        except (OSError, sqlite3.Error):
            return None
        try:
            database.execute(
                "CREATE TABLE IF NOT EXISTS hashes (path BLOB NOT NULL, kind TEXT NOT NULL, files TEXT NOT NULL, "
                "hash TEXT NOT NULL, PRIMARY KEY (path, kind))"
            )
        except sqlite3.Error:
            database.close()
            return None
        return database


def _encode_path(path: Path) -> bytes:
    """Encode a path as bytes, because file names need not be valid Unicode."""
    return os.fsencode(path.resolve())


def _encode_stamps(files: tuple[FileStamp, ...]) -> str:
    return json.dumps([[str(f.path.resolve()), f.size, f.mtime_ns, f.ctime_ns, f.inode] for f in files])


def _are_unchanged(text: str) -> bool:
    try:
        return all(FileStamp(Path(path), *stamp).is_unchanged for path, *stamp in json.loads(text))
    except (ValueError, TypeError):  # the row is corrupt or was written by another program
        return False


def locate_files(
    inputs: Sequence[Path],
    search_dirs: Sequence[Path],
    keys: Collection[FileKey],
    compute_key: Callable[[Path], FileKey],
    file_index: FileIndex,
) -> dict[FileKey, Path]:
    """Find the files of a recipe among `inputs`, and then in `search_dirs` and their subfolders.

    Args:
        keys: The files that the recipe needs.
        compute_key: Hashes the file at a path.

    Returns:
        The path for each key. A key is omitted if only the file index has a path for it.

    Raises:
        CheckpointError: If a file cannot be found anywhere, or if one of `inputs` is not in `keys`.
    """
    paths: dict[FileKey, Path] = {}
    for path in inputs:
        key = compute_key(path)
        _require_in_recipe(path, key, keys)
        paths.setdefault(key, path)
    for path in (path for folder in search_dirs for path in _iter_checkpoints(folder)):
        if len(paths) == len(keys):
            break
        try:
            key = compute_key(path)
        except (InvalidData, CheckpointError, MissingPackage):  # the folder may contain unrelated files
            continue
        if key in keys:
            paths.setdefault(key, path)
    _require_found(keys, paths, file_index)
    return paths


def _require_in_recipe(path: Path, key: FileKey, keys: Collection[FileKey]) -> None:
    """Reject an input that the recipe does not use, instead of silently ignoring it."""
    if key in keys:
        return
    if key[0] in {other[0] for other in keys}:
        raise CheckpointError(
            f"{path} has the tensors of an adapter in the recipe, but a different adapter_config.json. Restore the "
            "original config."
        )
    raise CheckpointError(f"{path} is not part of the recipe. Remove it from the inputs.")


def _require_found(keys: Collection[FileKey], paths: Mapping[FileKey, Path], file_index: FileIndex) -> None:
    missing = [key[0] for key in sorted(keys) if key not in paths and file_index.find(key[0]) is None]
    if missing:
        raise CheckpointError(
            f"cannot find {len(missing)} of the {len(keys)} files in the recipe among the inputs or at their last "
            f"known paths (content hash {', '.join(missing[:MAX_LISTED])}). Pass their paths, or use --search-dir "
            "with a folder that contains them."
        )


def _iter_checkpoints(folder: Path) -> Iterator[Path]:
    """Yield every path under `folder` that might be a checkpoint."""
    if not folder.is_dir():
        raise CheckpointError(f"{folder} is not a folder. Pass a folder that contains the checkpoints of the recipe.")
    for path in sorted(folder.rglob("*")):
        if path.is_file() and (path.suffix in CHECKPOINT_SUFFIXES or is_index(path.name)):
            yield _prefer_model_folder(path)


def _prefer_model_folder(path: Path) -> Path:
    """Return the parent folder if `path` holds the weights of a model folder, so that its config is found too."""
    if STANDARD_STEM.fullmatch(parse_stem(path.name)):
        try:
            with contextlib.closing(open_checkpoint(path.parent)) as model:
                return model.path if model.files[0].path == path else path
        except (InvalidData, CheckpointError, MissingPackage):
            pass
    return path
