"""Find checkpoints on this machine by their content hash.

A merged file's recipe names its sources only by content hash. To repeat or verify the merge, those hashes must be
turned back into paths. The *file index* does that. It is a small SQLite database in the user's cache folder, with the
path and hash of each checkpoint that this machine has hashed.

The index is only a cache and may be deleted at any time. An entry is used only while the file's size and timestamps are
unchanged. A file could be modified and still keep its size and timestamps, so a merge also hashes each model again
while reading it.
"""

from __future__ import annotations

import contextlib
import json
import os
import sqlite3
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

from spikemesh.advice import Remedy
from spikemesh.checkpoint.io.filenames import STANDARD_STEM, is_index, parse_stem
from spikemesh.checkpoint.io.hashing import CONTENT, HashKind
from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.checkpoint.io.source import Checkpoint, FileStamp
from spikemesh.errors import CheckpointError, InvalidData, MissingPackage

CACHE_VARIABLE = "SPIKEMESH_CACHE"
LOCK_TIMEOUT_S = 2.0
"""How long to wait for another process that is writing to the index."""
SCHEMA = (
    "CREATE TABLE IF NOT EXISTS hashes (path BLOB NOT NULL, kind TEXT NOT NULL, files TEXT NOT NULL, "
    "hash TEXT NOT NULL, PRIMARY KEY (path, kind))"
)
MAX_LISTED = 3
CHECKPOINT_SUFFIXES = frozenset((".safetensors", ".pt", ".pth", ".bin", ".ckpt"))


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

    def __init__(self) -> None:
        self._folder = get_cache_folder()

    def record(self, checkpoint: Checkpoint, digest: str, kind: HashKind = CONTENT) -> None:
        """Store the hash of a checkpoint, with the size and timestamps that its files had when they were opened."""
        if checkpoint.files:  # An in-memory state dict has no files.
            row = (_encode_path(checkpoint.path), kind.name, _encode_stamps(checkpoint.files), digest)
            self._execute("INSERT OR REPLACE INTO hashes VALUES (?, ?, ?, ?)", *row)

    def get_hash(self, checkpoint: Checkpoint, kind: HashKind = CONTENT) -> str | None:
        """Return the stored hash of a checkpoint, or None if no hash is stored or the files have changed since."""
        if not checkpoint.files:
            return None
        query = "SELECT files, hash FROM hashes WHERE path = ? AND kind = ?"
        rows = self._execute(query, _encode_path(checkpoint.path), kind.name)
        return next((digest for files, digest in rows if files == _encode_stamps(checkpoint.files)), None)

    def find(self, content_hash: str) -> Path | None:
        """Return the path of an unchanged checkpoint with this content hash, or None."""
        query = "SELECT path, files FROM hashes WHERE hash = ? AND kind = ? ORDER BY path"
        rows = self._execute(query, content_hash, CONTENT.name)
        return next((Path(os.fsdecode(path)) for path, files in rows if _are_unchanged(files)), None)

    def _execute(self, statement: str, *parameters: object) -> list[Any]:
        """Run one SQL statement and return its rows, or no rows if the index cannot be used."""
        if self._folder is None:
            return []
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            database = sqlite3.connect(self._folder / "checkpoints.sqlite", timeout=LOCK_TIMEOUT_S)
            with contextlib.closing(database), database:
                database.execute(SCHEMA)
                return database.execute(statement, parameters).fetchall()
        except (OSError, sqlite3.Error):
            return []


def _encode_path(path: Path) -> bytes:
    """Encode a path as bytes, because file names need not be valid Unicode."""
    return os.fsencode(path.resolve())


def _encode_stamps(files: tuple[FileStamp, ...]) -> str:
    return json.dumps([[str(f.path.resolve()), f.size, f.mtime_ns, f.ctime_ns, f.inode] for f in files])


def _are_unchanged(text: str) -> bool:
    """Return whether the files that `_encode_stamps` described in `text` still have the same size and timestamps."""
    try:
        return all(FileStamp(Path(path), *stamp).is_unchanged for path, *stamp in json.loads(text))
    except (ValueError, TypeError):  # the row is corrupt or was written by another program
        return False


def locate_files(
    inputs: Sequence[Path],
    search_dirs: Sequence[Path],
    content_hashes: Collection[str],
    compute_hash: Callable[[Path], str],
    file_index: FileIndex,
) -> dict[str, Path]:
    """Find the files that a recipe needs, first among `inputs` and then in `search_dirs` and their subfolders.

    Returns:
        The path for each content hash that was found among `inputs` or in `search_dirs`. A hash that was found only in
        the file index is omitted. The caller can get its path from `file_index.find`.

    Raises:
        CheckpointError: If a needed file is not among `inputs`, in `search_dirs` or in the file index. Also raised if
            `inputs` includes a file that the recipe does not need.
    """
    paths: dict[str, Path] = {}
    for path in inputs:
        content_hash = compute_hash(path)
        if content_hash not in content_hashes:
            raise CheckpointError(f"{path} is not part of the recipe. Remove it from the inputs.")
        paths.setdefault(content_hash, path)
    for path in (path for folder in search_dirs for path in _iter_checkpoints(folder)):
        if len(paths) == len(content_hashes):
            break
        try:
            content_hash = compute_hash(path)
        except (InvalidData, CheckpointError, MissingPackage):  # the folder may contain unrelated files
            continue
        if content_hash in content_hashes:
            paths.setdefault(content_hash, path)
    missing = [digest for digest in sorted(content_hashes) if digest not in paths and file_index.find(digest) is None]
    if missing:
        raise CheckpointError(
            f"cannot find {len(missing)} of the {len(content_hashes)} files in the recipe (missing content hash "
            f"{', '.join(missing[:MAX_LISTED])}). They are neither among the inputs nor at their last known paths.",
            Remedy("pass their paths"),
            Remedy("search a folder that contains them", search_dirs=[...]),
        )
    return paths


def _iter_checkpoints(folder: Path) -> Iterator[Path]:
    """Yield every path under `folder` that might be a checkpoint."""
    if not folder.is_dir():
        raise CheckpointError(f"{folder} is not a folder. Pass a folder that contains the checkpoints of the recipe.")
    for path in sorted(folder.rglob("*")):
        if path.is_file() and (path.suffix in CHECKPOINT_SUFFIXES or is_index(path.name)):
            yield _prefer_model_folder(path)


def _prefer_model_folder(path: Path) -> Path:
    """Return the parent folder if `path` is that folder's main weight file, and otherwise `path` itself.

    The folder is preferred because a merge can copy the config and tokenizer from it.
    """
    if STANDARD_STEM.fullmatch(parse_stem(path.name)):
        try:
            with contextlib.closing(open_checkpoint(path.parent)) as model:
                return model.path if model.files[0].path == path else path
        except (InvalidData, CheckpointError, MissingPackage):
            pass
    return path
