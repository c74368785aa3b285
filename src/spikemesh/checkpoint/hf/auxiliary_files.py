"""Find the auxiliary files of a checkpoint and choose which ones to copy into a merged model.

These files are the config, tokenizer, chat templates, custom code and licenses. They are all copied from one folder, so
that they are consistent with each other. Every file that is not copied is reported with a reason.

The caller can name a preferred folder. Normally it is the folder of the base. Without a preferred folder, the files
come from the input with the largest merge coefficient. Ties go to the input whose files have the smallest hash, so the
choice does not depend on the order of the inputs.

A malicious folder could try to leak a private file into the output or to fill the disk. Therefore:

- Only regular files are copied, and only of the types that model loaders such as transformers read.
- A symlink must point into the checkpoint's own folder. In the Hugging Face cache, a symlink may also point into the
  model's `blobs` folder, where the cache keeps the actual files.
- `MAX_FILES`, `MAX_FILE_BYTES` and `MAX_BYTES` limit how much is copied.
"""

from __future__ import annotations

import json
import os
import re
import stat
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from functools import cached_property
from itertools import islice
from pathlib import Path

from blake3 import blake3

from spikemesh.checkpoint.io.filenames import INDEX, WEIGHT_SUFFIXES
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.errors import InvalidData
from spikemesh.utils.files.os_errors import os_errors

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
"""Matches the config files that mark a folder as a published model.

Nothing is copied from a folder without such a file, because the text files in that folder could be private notes.
"""
README = re.compile(r"(readme|model_?card)(\..*)?", re.IGNORECASE)
TRAINING_STATE = re.compile(
    r"trainer_state\.json|training_args\..*|(.*_)?results\.json|optimizer\..*|scheduler\.pt|rng_state.*"
)
LOG_FOLDERS = frozenset(("runs", "wandb", "logs", "mlruns", "tensorboard", "lightning_logs", "__pycache__"))

# Reasons for skipping a file or folder, as shown to the user.
OTHER_WEIGHTS = "weights that were not part of the merge"
NESTED_CHECKPOINT = "contains its own weights; merge that folder separately"
TRAINING_ARTIFACT = "training state, not part of the model"
MODEL_CARD = "describes the input model, not the merged one"
HIDDEN = "hidden"
UNKNOWN_TYPE = "not a file type that loaders read"
NO_USABLE_FILES = "contains no files that loaders read"
NO_CONFIG = "the folder has no config file, so it may not be a published model"
SPECIAL_FILE = "not a regular file or a folder"
EXTERNAL_LINK = "symlink that points outside the folder"
BROKEN_LINK = "broken symlink"
FOLDER_LINK = "symlink to a folder"
TOO_LARGE = f"larger than {MAX_FILE_BYTES >> 20} MiB"
OVER_TOTAL_LIMIT = f"over the limit of {MAX_FILES} files or {MAX_BYTES >> 20} MiB"
TOO_DEEP = f"nested more than {MAX_DEPTH} folders deep"
UNREADABLE = "cannot be read"
TOO_MANY_ENTRIES = f"not scanned: more than {MAX_ENTRIES} entries"
SINGLE_FILE_OUTPUT = "the output is a single file"


@dataclass(frozen=True)
class AuxFile:
    """An auxiliary file, with its path (symlinks resolved) and its size at the time of the scan."""

    path: Path
    size_bytes: int

    def iter_chunks(self) -> Iterator[bytes]:
        """Yield the file's contents. Raise `InvalidData` if its type or size has changed since the scan."""
        with os_errors("reading", self.path):
            fd = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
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

    def __eq__(self, other: object) -> bool:
        """Compare files by their contents."""
        return isinstance(other, AuxFile) and self.size_bytes == other.size_bytes and self.digest == other.digest

    def __hash__(self) -> int:
        return hash(self.digest)

    @cached_property
    def digest(self) -> bytes:
        """The BLAKE3 hash of the file's contents."""
        hasher = blake3()
        for chunk in self.iter_chunks():
            hasher.update(chunk)
        return hasher.digest()


@dataclass(frozen=True)
class AuxFolder:
    """The auxiliary files found in one checkpoint's folder."""

    folder: Path
    files: Mapping[str, AuxFile] = field(default_factory=dict)
    """The files that can be copied, by relative path."""
    skipped: Mapping[str, str] = field(default_factory=dict)
    """The reason why each remaining file or subfolder cannot be copied, by relative path."""

    @cached_property
    def digest(self) -> bytes:
        """A hash of the names and contents of `files`."""
        table = [[os.fsencode(name).hex(), self.files[name].digest.hex()] for name in sorted(self.files)]
        return blake3(json.dumps(table).encode()).digest()

    @property
    def size_bytes(self) -> int:
        return sum(file.size_bytes for file in self.files.values())


@dataclass(frozen=True, kw_only=True)
class AuxSelection:
    """The auxiliary files chosen for a merged model, and those that were skipped."""

    source: AuxFolder | None = None
    """The one folder that all files are copied from, or None if nothing is copied."""
    inputs: tuple[AuxFolder, ...] = ()
    """The auxiliary files of each input that was given as a folder."""
    differing: tuple[str, ...] = ()
    """Names of the copied files that exist with different contents in another input or in the base."""
    skipped: Mapping[Path, Mapping[str, str]] = field(default_factory=dict)
    """The reason why each skipped entry is not copied, by scanned folder and then by relative path."""

    @property
    def files(self) -> Mapping[str, AuxFile]:
        return {} if self.source is None else self.source.files

    @property
    def size_bytes(self) -> int:
        return 0 if self.source is None else self.source.size_bytes


def select_aux_files(
    candidates: Sequence[tuple[Fraction, AuxFolder]],
    *,
    preferred: AuxFolder | None = None,
    base: AuxFolder | None = None,
    single_file: bool = False,
) -> AuxSelection:
    """Choose the folder from which the output gets its auxiliary files.

    Args:
        candidates: The merge coefficient and auxiliary files of each input. The input with the largest coefficient is
            chosen. Ties go to the smallest `AuxFolder.digest`.
        preferred: A folder that is chosen instead of any candidate, provided that this folder has files to copy.
        base: The base model's files. This argument is used only to report which base files are not copied, or differ
            from the copied files. To copy the base's files, also pass them as `preferred`.
        single_file: Whether the output is a single file, in which case nothing is copied.
    """
    ranked = [(-weight, aux.digest, os.fsencode(aux.folder), aux) for weight, aux in candidates if aux.files]
    source = None
    if not single_file:
        best = min(ranked, key=lambda candidate: candidate[:3])[3] if ranked else None
        source = preferred if preferred is not None and preferred.files else best
    extra = {aux.folder: aux for aux in (preferred, base) if aux is not None}
    inputs = tuple(aux for _, aux in candidates)
    folders = [*extra.values(), *inputs]
    files = {} if source is None else source.files
    differing = {name for other in folders for name, file in other.files.items() if files.get(name, file) != file}
    skipped = {other.folder: _list_skipped(other, source) for other in folders}
    return AuxSelection(
        source=source,
        inputs=inputs,
        differing=tuple(sorted(differing)),
        skipped={folder: names for folder, names in skipped.items() if names},
    )


def _list_skipped(other: AuxFolder, source: AuxFolder | None) -> dict[str, str]:
    files = {} if source is None else source.files
    reason = SINGLE_FILE_OUTPUT if source is None else f"not in {source.folder}"
    return dict(sorted({**other.skipped, **{name: reason for name in other.files if name not in files}}.items()))


def is_aux_file(name: str) -> bool:
    """Return whether a file with this name counts as an auxiliary file."""
    return _get_skip_reason(name) is None


def _get_skip_reason(name: str) -> str | None:
    """Return the reason not to copy a file with this name, or None if it may be copied."""
    if name.startswith("."):
        return HIDDEN
    if TRAINING_STATE.fullmatch(name):
        return TRAINING_ARTIFACT
    if is_weight_file(name):
        return OTHER_WEIGHTS
    if README.fullmatch(name):
        return MODEL_CARD
    is_known = Path(name).suffix in SUFFIXES or LICENSES.fullmatch(name) or TOKENIZERS.fullmatch(name)
    return None if is_known else UNKNOWN_TYPE


def is_weight_file(name: str) -> bool:
    """Return whether `name` is a weight file in any format, or a shard index."""
    return Path(name).suffix in WEIGHT_SUFFIXES or INDEX.fullmatch(name) is not None


def find_aux_files(checkpoint: Checkpoint) -> AuxFolder | None:
    """Scan a checkpoint's folder for auxiliary files.

    Returns:
        The scan result, or None if the checkpoint was given as a file. The folder around such a file is not scanned,
        because its other files could be unrelated and private.
    """
    if not checkpoint.path.is_dir():
        return None
    return scan_folder(checkpoint.path, [file.path.name for file in checkpoint.files])


def scan_folder(folder: Path, weight_names: Collection[str] = ()) -> AuxFolder:
    """Scan `folder` for auxiliary files, ignoring `weight_names` (the weight files and index being merged)."""
    with os_errors("reading", folder):
        root = folder.resolve(strict=True)
        scan = _Scanner(root).scan(root, "", frozenset(weight_names))
    files = scan.files
    skipped = scan.skipped
    if not any(MODEL_CONFIG.fullmatch(name) for name in files):
        files, skipped = {}, {**skipped, **dict.fromkeys(files, NO_CONFIG)}
    accepted: dict[str, AuxFile] = {}
    size = 0
    for name in sorted(files, key=lambda name: (name.count("/"), name)):  # Shallow files get priority under the limits.
        if len(accepted) >= MAX_FILES or size + files[name].size_bytes > MAX_BYTES:
            skipped[name] = OVER_TOTAL_LIMIT
            continue
        accepted[name] = files[name]
        size += files[name].size_bytes
    return AuxFolder(folder, accepted, skipped)


@dataclass
class _ScanResult:
    files: dict[str, AuxFile] = field(default_factory=dict)
    skipped: dict[str, str] = field(default_factory=dict)
    has_weights: bool = False


class _Scanner:
    """Walk a checkpoint's folder recursively, examining at most `MAX_ENTRIES` entries in total."""

    def __init__(self, root: Path) -> None:
        self._roots = [root, *_find_cache_blobs(root)]
        self._entry_budget = MAX_ENTRIES

    def scan(self, folder: Path, prefix: str, weight_names: Collection[str] = ()) -> _ScanResult:
        """Classify the entries of `folder`, whose path relative to the root is `prefix`."""
        scan = _ScanResult()
        with os.scandir(folder) as entries:
            listing = list(islice(entries, self._entry_budget + 1))
        if len(listing) > self._entry_budget:
            scan.skipped[prefix + "..."] = TOO_MANY_ENTRIES
        allowed = sorted(listing[: self._entry_budget], key=lambda entry: entry.name)
        self._entry_budget -= len(allowed)
        for entry in allowed:
            if entry.name not in weight_names:
                self._add_entry(entry, prefix + entry.name, scan)
        return scan

    def _add_entry(self, entry: os.DirEntry[str], name: str, scan: _ScanResult) -> None:
        if entry.is_dir(follow_symlinks=False):
            if reason := self._add_folder(entry, name, scan):
                scan.skipped[name + "/"] = reason
            return
        reason = _get_skip_reason(entry.name)
        scan.has_weights |= is_weight_file(entry.name)
        target = Path(entry.path)
        if reason is None and entry.is_symlink():
            target, reason = self._resolve_link(target)
        if reason is None:
            status = target.lstat()
            if not stat.S_ISREG(status.st_mode):
                reason = SPECIAL_FILE
            elif status.st_size > MAX_FILE_BYTES:
                reason = TOO_LARGE
            else:
                scan.files[name] = AuxFile(target, status.st_size)
                return
        scan.skipped[name] = reason

    def _resolve_link(self, link: Path) -> tuple[Path, str | None]:
        """Return a symlink's target, and the reason to skip it (None if it is safe to copy)."""
        try:
            target = link.resolve(strict=True)
        except (OSError, RuntimeError):
            return link, BROKEN_LINK
        inside = next((target.relative_to(root) for root in self._roots if target.is_relative_to(root)), None)
        if inside is None:
            return target, EXTERNAL_LINK
        if any(part.startswith(".") for part in inside.parts):  # For example, .git/config can contain an access token.
            return target, HIDDEN
        return target, FOLDER_LINK if target.is_dir() else None

    def _add_folder(self, entry: os.DirEntry[str], name: str, scan: _ScanResult) -> str | None:
        """Add the files of a subfolder to `scan`, or return the reason to skip it."""
        if entry.name.startswith("."):
            return HIDDEN
        if entry.name in LOG_FOLDERS:
            return TRAINING_ARTIFACT
        if name.count("/") >= MAX_DEPTH:
            return TOO_DEEP
        try:
            inner = self.scan(Path(entry.path), name + "/")
        except PermissionError:
            return UNREADABLE
        if inner.has_weights:
            scan.has_weights = True
            return NESTED_CHECKPOINT
        if not inner.files:
            return NO_USABLE_FILES
        scan.files |= inner.files
        scan.skipped |= inner.skipped
        return None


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
