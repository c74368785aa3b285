"""Find the text documents in a file or folder, and skip everything that is unsuitable for training.

The supported formats are plain text, JSONL and Parquet. Text and JSONL may be compressed with gzip or Zstandard. JSONL
is recognized by its extension, and everything else by its content. Binary files, hidden files, private keys and
duplicates are skipped. To decide whether a large file is text, only samples of it are read.
"""

from __future__ import annotations

import hashlib
import os
import stat
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, TypeVar

from spikemesh.errors import DataError, MissingPackage
from spikemesh.progress import SILENT, Progress
from spikemesh.train.data.documents import FileSlice, Source
from spikemesh.train.data.extraction import (
    PARQUET_MAGIC,
    ScratchFile,
    iter_blocks,
    open_compressed,
    read_jsonl_column,
    read_parquet_column,
)

T = TypeVar("T")

SAMPLE_BYTES = 16 << 10
MAX_CONTROL_FRACTION = 0.02
"""The largest fraction of control characters allowed in text. Random or compressed data has about 0.1."""

CONTROL_BYTES = bytes({*range(32), 127} - set(b"\t\n\v\f\r\x1b"))

PRIVATE_KEY_MARKER = b" PRIVATE KEY-----\n"
REASON_NODE_FOLDER = "a spikemesh node folder, which contains a private key"
REASON_UTF16 = "UTF-16 is not supported; convert it with `iconv -f UTF-16 -t UTF-8 OLD > NEW`"
REASON_BINARY = "binary data, not text; convert or extract it first"
REASON_HIDDEN = "hidden or generated"
REASON_FOLDER_LINK = "a symbolic link to a folder, which is not followed; use that folder's own path"


@dataclass(frozen=True, slots=True)
class Document:
    """One file, or one row of a JSONL or Parquet file."""

    name: str
    text: Source


@dataclass(frozen=True)
class ScanResult:
    """The documents found at a path, and the reason why each skipped file or row was not used."""

    documents: list[Document] = field(default_factory=list)
    skipped: dict[str, str] = field(default_factory=dict)


def find_documents(path: Path, column: str, progress: Progress = SILENT) -> ScanResult:
    """Collect the documents in a file or folder. Unusable files within a folder are skipped.

    Args:
        path: The file or folder to scan.
        column: The name of the text field in JSONL and Parquet files.
        progress: Receives one step per file.

    Raises:
        DataError: If `path` does not exist, or is a single file that cannot be used.
    """
    skipped, scratch = dict[str, str](), ScratchFile()
    files = _scan_files(path, lambda file, name: [*_iter_documents(file, name, column, scratch)], skipped, progress)
    return _deduplicate(ScanResult([document for documents in files for document in documents], skipped))


@dataclass(frozen=True)
class DocumentStream:
    """All documents at a path, including duplicates. Iterating reads the files again, so no list of rows is kept."""

    files: Sequence[tuple[Path, str]]
    """The path and the name of each usable file."""
    column: str
    num_bytes: int
    skipped: Mapping[str, str]
    """The reason why each other file is not used."""

    @classmethod
    def scan(cls, path: str | Path, column: str, progress: Progress = SILENT) -> DocumentStream:
        """Validate and measure the files that `find_documents` would read. Raise `DataError` if they have no text."""

        def measure(file: Path, name: str) -> tuple[Path, str, int]:
            return (
                file,
                name,
                sum(len(document.text) for document in _iter_documents(file, name, column, ScratchFile())),
            )

        if path == "":
            raise DataError("the dataset path is empty. Specify a text file or a folder.")
        skipped = dict[str, str]()
        files = _scan_files(Path(path), measure, skipped, progress)
        if not (num_bytes := sum(size for *_, size in files)):
            reasons = "".join(f"; skipped {name}: {reason}" for name, reason in list(skipped.items())[:3])
            raise DataError(f"{path} has no non-empty document, so check the path{reasons}")
        return cls([(file, name) for file, name, size in files if size], column, num_bytes, skipped)

    def __iter__(self) -> Iterator[Document]:
        scratch = ScratchFile()
        for file, name in self.files:
            try:
                yield from _iter_documents(file, name, self.column, scratch)
            except DataError as error:
                raise DataError(f"{file} changed after the dataset was scanned: {error}") from error


def _scan_files(path: Path, read: Callable[[Path, str], T], skipped: dict[str, str], progress: Progress) -> list[T]:
    """Return `read(file, name)` for each file at `path`. In a folder, an unusable file is added to `skipped`."""
    if not path.exists():
        raise DataError(f"the dataset {path} does not exist. Specify a text file or a folder.")
    if not path.is_dir():
        progress.begin(f"scanning {path.name}", 0)
        try:
            return [read(path, path.name)]
        except DataError as error:
            raise DataError(f"cannot use {path}: {error}") from error
    files, results = list(_iter_files(path, skipped)), []
    progress.begin("scanning the dataset", len(files), "files")
    for name, file in files:
        try:
            results.append(read(file, name))
        except (DataError, MissingPackage) as error:
            skipped[name] = str(error)
        progress.advance(1)
    return results


def _iter_files(root: Path, skipped: dict[str, str]) -> Iterator[tuple[str, Path]]:
    """Yield `(relative name, path)` once per file under `root`, even if several links point to it."""
    names_by_inode: dict[tuple[int, int], str] = {}

    def relative_name(path: Path) -> str:
        return path.relative_to(root).as_posix()

    def skip_unreadable(error: OSError) -> None:
        skipped[relative_name(Path(os.fsdecode(error.filename)))] = _describe_os_error(error)

    for folder, folders, files in os.walk(root, onerror=skip_unreadable):
        if "identity.key" in files:
            skipped[relative_name(Path(folder))] = REASON_NODE_FOLDER
            folders.clear()
            continue
        for path in (Path(folder, name) for name in sorted(folders)):
            if path.name.startswith(".") or path.name == "__pycache__" or path.is_symlink():
                skipped[relative_name(path)] = REASON_FOLDER_LINK if path.is_symlink() else REASON_HIDDEN
                folders.remove(path.name)
        folders.sort()
        for path in (Path(folder, name) for name in sorted(files)):
            if path.name.startswith("."):  # Hidden files may contain credentials.
                skipped[relative_name(path)] = REASON_HIDDEN
                continue
            try:
                info = path.stat()
            except OSError as error:
                skip_unreadable(error)
                continue
            original_name = names_by_inode.setdefault((info.st_dev, info.st_ino), relative_name(path))
            if original_name == relative_name(path):
                yield original_name, path
            else:
                skipped[relative_name(path)] = f"the same file as {original_name}"


def _describe_os_error(error: OSError) -> str:
    return f"unreadable ({error.strerror or error})"


def _iter_documents(path: Path, name: str, column: str, scratch: ScratchFile) -> Iterator[Document]:
    """Yield the documents in one file. Text that must be decompressed or parsed is written to `scratch`.

    If the file is unusable, raise `DataError` with only the reason. The caller adds the file name.
    """
    try:
        info = path.stat()
        if not stat.S_ISREG(info.st_mode):
            raise DataError("not a regular file or folder")
        if not info.st_size:
            raise DataError("empty")
        with path.open("rb") as file:
            head = file.read(SAMPLE_BYTES)
            middle = os.pread(file.fileno(), SAMPLE_BYTES, info.st_size // 2)
        if head.startswith(PARQUET_MAGIC):
            rows = scratch.append_rows(read_parquet_column(path, column))
            yield from (Document(f"{name}#{n}", row) for n, row in rows)
            return
        if (stream := open_compressed(path, head)) is not None:
            with stream:
                text = scratch.append(_iter_text_blocks(stream))
            inner_name = Path(name).with_suffix("")
        else:
            text, inner_name = FileSlice(path, 0, info.st_size), Path(name)
            _check_text(head)
            _check_text(middle)
        if inner_name.suffix.lower() != ".jsonl":
            yield Document(name, text)
            return
        rows = scratch.append_rows(read_jsonl_column(text.iter_lines(), column))
        yield from (Document(f"{name}#{n}", row) for n, row in rows)
    except OSError as error:
        raise DataError(_describe_os_error(error)) from error
    except (EOFError, zlib.error) as error:
        raise DataError(f"damaged ({error}); download or copy it again") from error


def _iter_text_blocks(stream: IO[bytes]) -> Iterator[bytes]:
    """Yield decompressed blocks. Check that the first block is text, so that a large binary file is rejected early."""
    for index, block in enumerate(iter_blocks(stream)):
        if not index:
            _check_text(block[:SAMPLE_BYTES])
        yield block


def _check_text(sample: bytes) -> None:
    """Raise `DataError` unless `sample` looks like text in UTF-8 or a single-byte encoding."""
    # In UTF-16 text, zero bytes are frequent, and either nearly all are at even offsets or nearly all at odd offsets.
    min_nulls, max_nulls = sorted((sample[::2].count(0), sample[1::2].count(0)))
    if sample.startswith((b"\xff\xfe", b"\xfe\xff")) or max_nulls > len(sample) / 8 > 16 * min_nulls:
        raise DataError(REASON_UTF16)
    if PRIVATE_KEY_MARKER in sample:
        raise DataError("contains a private key, which could leak through the shared model")
    num_controls = len(sample) - len(sample.translate(None, CONTROL_BYTES))
    if sample.startswith(b"%PDF") or min_nulls + max_nulls or num_controls > MAX_CONTROL_FRACTION * len(sample):
        raise DataError(REASON_BINARY)


def _deduplicate(result: ScanResult) -> ScanResult:
    """Keep only the first of identical documents, so that one copy is not trained on while another is held out."""
    by_size: dict[int, list[Document]] = defaultdict(list)
    for document in result.documents:
        by_size[len(document.text)].append(document)
    copies = dict(copy for group in by_size.values() if len(group) > 1 for copy in _find_duplicates(group))
    skipped = result.skipped | {name: f"a copy of {original_name}" for name, original_name in copies.items()}
    return ScanResult([document for document in result.documents if document.name not in copies], skipped)


def _find_duplicates(documents: Sequence[Document]) -> Iterator[tuple[str, str]]:
    """Yield `(duplicate name, original name)`. Read a document in full only if another has the same prefix."""
    by_prefix: dict[bytes, list[Document]] = defaultdict(list)
    for document in sorted(documents, key=lambda d: d.name):
        by_prefix[bytes(document.text[:SAMPLE_BYTES])].append(document)
    for group in by_prefix.values():
        names_by_digest: dict[bytes, str] = {}
        for document in group if len(group) > 1 else ():
            original_name = names_by_digest.setdefault(_hash_text(document.text), document.name)
            if original_name != document.name:
                yield document.name, original_name


def _hash_text(text: Source) -> bytes:
    digest = hashlib.blake2b()
    for start in range(0, len(text), 1 << 20):
        digest.update(bytes(text[start : start + (1 << 20)]))
    return digest.digest()
