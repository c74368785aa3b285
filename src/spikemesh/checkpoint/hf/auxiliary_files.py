"""Find the *auxiliary files* in a model's folder: its config, tokenizer, chat templates, custom code and licenses.

A merge copies these files to its output, which the user may then publish. A malicious folder could try to leak a
private file that way, or to fill the disk. Therefore:

- Only regular files are copied, and only of the types that model loaders such as transformers read.
- A symlink must point into the model's own folder. In the Hugging Face cache, a symlink may also point into the
  model's `blobs` folder, where the cache keeps the actual files.
- `MAX_FILES`, `MAX_FILE_BYTES` and `MAX_BYTES` limit how much is copied.
"""

from __future__ import annotations

import os
import re
import stat
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from blake3 import blake3

from spikemesh.checkpoint.io.filenames import INDEX, WEIGHT_SUFFIXES
from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.files.text import decode_text
from spikemesh.utils.system.files import NO_FOLLOW, NO_WAIT, open_file
from spikemesh.utils.system.paths import is_link

MAX_FILES = 1000
MAX_FILE_BYTES = 128 << 20
MAX_BYTES = 512 << 20
MAX_ENTRIES = 10_000
"""The maximum number of directory entries that a scan examines."""
MAX_DEPTH = 3
COPY_BYTES = 1 << 20

SUFFIXES = frozenset(
    ".json .txt .model .jinja .jinja2 .py .tiktoken .vocab .bpe .spm .codes .dict .yaml .yml".split()  # noqa: SIM905
)
LICENSES = re.compile(r"(licen[cs]e|notice|copying|use_policy)([._-].*)?", re.IGNORECASE)
TOKENIZERS = re.compile(r".*\.model\.v[0-9a-z]+", re.IGNORECASE)
"""Versioned tokenizer files, such as `tokenizer.model.v3`."""
MODEL_CONFIG = re.compile(r".*config.*\.json|params\.json")
"""Matches the config files that mark a folder as a published model."""
README = re.compile(r"(readme|model_?card)(\..*)?", re.IGNORECASE)
"""Matches model cards. They describe the input, so they would be wrong for the merged model."""
TRAINING_STATE = re.compile(
    r"trainer_state\.json|training_args\..*|(.*_)?results\.json|optimizer\..*|scheduler\.pt|rng_state.*"
)
LOG_FOLDERS = frozenset(("runs", "wandb", "logs", "mlruns", "tensorboard", "lightning_logs", "__pycache__"))


def decode_file(path: Path, data: bytes) -> str:
    """Decode the contents of a text file. Raise `CheckpointError` with the line of an invalid byte."""
    try:
        return decode_text(data)
    except ValueError as error:
        raise CheckpointError(f"{path}: {error}.") from None


@dataclass(frozen=True)
class AuxFile:
    """An auxiliary file, with its path (symlinks resolved) and its size at the time of the scan."""

    path: Path
    size_bytes: int

    def iter_chunks(self) -> Iterator[bytes]:
        """Yield the file's contents. Raise `InvalidData` if its type or size has changed since the scan."""
        with os_errors("reading", self.path):
            fd = open_file(self.path, os.O_RDONLY | NO_FOLLOW | NO_WAIT)
            try:
                status = os.fstat(fd)
                if not stat.S_ISREG(status.st_mode) or status.st_size != self.size_bytes:
                    raise InvalidData(f"{self.path} changed while it was being read. Try again.")
                remaining = self.size_bytes
                while remaining and (chunk := os.read(fd, min(remaining, COPY_BYTES))):
                    remaining -= len(chunk)
                    yield chunk
            finally:
                os.close(fd)

    def read(self) -> bytes:
        """Return the file's contents."""
        return b"".join(self.iter_chunks())


@dataclass(frozen=True)
class AuxFolder:
    """The auxiliary files of one model's folder. All names are paths relative to `folder`."""

    folder: Path
    files: Mapping[str, AuxFile]
    """The files to copy, by name."""
    skipped: tuple[str, ...]
    """The names of the files and subfolders that are not copied, apart from `submodels`."""
    submodels: tuple[str, ...]
    """The names of the subfolders that hold weights of their own. They are neither merged nor copied."""

    def compute_digest(self) -> bytes:
        """Hash the names and contents of `files`."""
        hasher = blake3()
        for name, file in sorted(self.files.items()):
            hasher.update(b"%s\0%d\0" % (os.fsencode(name), file.size_bytes))
            for chunk in file.iter_chunks():
                hasher.update(chunk)
        return hasher.digest()


def is_aux_file(name: str) -> bool:
    """Return whether a file with this name counts as an auxiliary file."""
    if name.startswith(".") or TRAINING_STATE.fullmatch(name) or README.fullmatch(name) or _is_weight_file(name):
        return False
    return bool(Path(name).suffix in SUFFIXES or LICENSES.fullmatch(name) or TOKENIZERS.fullmatch(name))


def _is_weight_file(name: str) -> bool:
    """Return whether `name` is a weight file in any format, or a shard index."""
    return Path(name).suffix in WEIGHT_SUFFIXES or INDEX.fullmatch(name) is not None


def scan_folder(folder: Path, weight_names: Collection[str] = ()) -> AuxFolder:
    """Scan `folder` for auxiliary files, ignoring `weight_names` (the weight files and index being merged)."""
    files: dict[str, AuxFile] = {}
    skipped: list[str] = []
    submodels: list[str] = []
    entries_left = MAX_ENTRIES
    bytes_left = MAX_BYTES
    with os_errors("reading", folder):
        root = folder.resolve(strict=True)
        link_roots = [root, *_find_cache_blobs(root)]
        # The scan is breadth first, so the config and tokenizer at the top are found before a limit is reached.
        pending = deque([""])
        while pending:
            subfolder = pending.popleft()
            entries = _list_entries(root / subfolder, entries_left)
            if entries is None:
                skipped.append(subfolder or "./")
                continue
            entries_left -= len(entries)
            if subfolder and any(_is_weight_file(entry.name) for entry in entries):
                submodels.append(subfolder)
                continue
            for entry in entries:
                name = subfolder + entry.name
                if entry.is_dir(follow_symlinks=False) and not is_link(Path(entry.path)):
                    if entry.name.startswith(".") or entry.name in LOG_FOLDERS or name.count("/") >= MAX_DEPTH:
                        skipped.append(name + "/")
                    else:
                        pending.append(name + "/")
                elif name not in weight_names:
                    file = _find_safe_file(Path(entry.path), link_roots)
                    if file is None or len(files) == MAX_FILES or file.size_bytes > min(MAX_FILE_BYTES, bytes_left):
                        skipped.append(name)
                    else:
                        files[name] = file
                        bytes_left -= file.size_bytes

    # A folder without a config is not a published model, and its text files could be private notes.
    if not any(MODEL_CONFIG.fullmatch(name) for name in files):
        skipped.extend(files)
        files = {}
    return AuxFolder(folder, files, tuple(sorted(skipped)), tuple(submodels))


def _list_entries(folder: Path, limit: int) -> list[os.DirEntry[str]] | None:
    """Return the entries of a folder sorted by name, or None if it is unreadable or has more than `limit` entries."""
    try:
        with os.scandir(folder) as iterator:
            entries = list(islice(iterator, limit + 1))
    except PermissionError:
        return None
    return sorted(entries, key=lambda entry: entry.name) if len(entries) <= limit else None


def _find_safe_file(path: Path, link_roots: Collection[Path]) -> AuxFile | None:
    """Return the file to copy for `path`, or None if there is none. A symlink must point into one of `link_roots`."""
    if not is_aux_file(path.name):
        return None
    try:
        target = path.resolve(strict=True)
    except (OSError, RuntimeError):  # The symlink is broken, or part of a loop.
        return None
    inside = next((target.relative_to(root) for root in link_roots if target.is_relative_to(root)), None)
    # Hidden files are private even inside the folder. For example, .git/config can contain an access token.
    if inside is None or any(part.startswith(".") for part in inside.parts):
        return None
    status = target.lstat()
    return AuxFile(target, status.st_size) if stat.S_ISREG(status.st_mode) else None


def _find_cache_blobs(root: Path) -> list[Path]:
    """Return the `blobs` folder if `root` is a snapshot in the Hugging Face cache, or else an empty list.

    Files in `models--*/snapshots/*` are symlinks into `models--*/blobs`, so links into that folder must be allowed.

    Symlinks in the returned path are deliberately not resolved. If they were, an attacker could make `blobs` a symlink
    to a private folder, and links into that private folder would be allowed.
    """
    return [
        folder.parent / "blobs"
        for folder in root.parents
        if folder.name == "snapshots" and folder.parent.name.startswith("models--")
    ][:1]
