"""Find the text documents in a file or folder, and skip everything that is unsuitable for training.

A *document* is one file, or one row of a table. `find_documents` lists them for training, without duplicates.
`DocumentStream` streams them for scoring.

The supported formats are plain text, tables (JSON, JSON Lines, Parquet and Arrow), and datasets on the Hugging Face
Hub. Parquet, Arrow and compression (gzip or Zstandard) are recognized by a file's content, and JSON by its extension.
Binary files, hidden files and private keys are skipped. To decide whether a large file is text, only samples of it are
read.
"""

from __future__ import annotations

import hashlib
import os
import stat
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeAlias, TypeVar

from spikemesh.errors import DataError, MissingPackage
from spikemesh.lm.data import hub, layout
from spikemesh.lm.data.documents import FileSlice, Source
from spikemesh.lm.data.encoding import SAMPLE_BYTES, NotText, check_text, iter_utf8_blocks
from spikemesh.lm.data.extraction import ScratchFile, iter_blocks, open_compressed
from spikemesh.lm.data.tables import (
    COLUMNAR_MAGICS,
    JSON_PARSERS,
    check_table_format,
    iter_columnar_rows,
    read_column,
)
from spikemesh.utils.files.hub import check_dataset_exists, is_hub_dataset
from spikemesh.utils.files.text import find_bom_encoding
from spikemesh.utils.progress import SILENT, Progress

T = TypeVar("T")

MAX_FAILED_RATIO = 4
"""A folder is refused if its files with a wrong encoding, column or format are this many times as large as its text."""

REASON_NODE_FOLDER = "a spikemesh node folder, which contains a private key"
REASON_HIDDEN = "hidden or generated"
REASON_FOLDER_LINK = "a symbolic link to a folder, which is not followed; use that folder's own path"


@dataclass(frozen=True, slots=True)
class Document:
    """One file, or one row of a table."""

    name: str
    text: Source


Reader: TypeAlias = Callable[[ScratchFile], Iterator[Document]]
"""Yields the documents in one file, or in one split of a Hub dataset. Extracted text goes to a temporary file."""


@dataclass(frozen=True)
class ScanResult:
    """The documents found at a path, and the reason why each skipped file or row was not used."""

    documents: list[Document]
    validation: list[Document]
    """The dataset's own validation split, if it has one. These documents are not in `documents`."""
    skipped: dict[str, str]


def find_documents(path: str | os.PathLike[str], column: str, progress: Progress = SILENT) -> ScanResult:
    """Collect the documents to train on. Unusable files within a folder are skipped, and so is a test split.

    Args:
        path: A file, a folder or the name of a Hub dataset.
        column: The name of the text column in tables.
        progress: Receives one step per file.

    Raises:
        DataError: If `path` does not exist, or if most of its text cannot be used.
    """
    skipped = dict[str, str]()
    scratch = ScratchFile()

    def read(reader: Reader) -> tuple[list[Document], int]:
        documents = list(reader(scratch))
        return documents, _count_bytes(documents)

    files, splits = _scan(path, column, read, skipped, progress, for_scoring=False)
    copies = _find_copies([document for documents in files.values() for document in documents])
    result = ScanResult([], [], skipped | {name: f"a copy of {original}" for name, original in copies.items()})
    for name, documents in files.items():
        part = result.validation if splits.get(name) == layout.VALIDATION else result.documents
        part.extend(document for document in documents if document.name not in copies)
    return result


@dataclass(frozen=True)
class DocumentStream:
    """The documents to score, including duplicates. Iterating reads the files again, so no list of rows is kept."""

    readers: Mapping[str, Reader]
    """The reader of each usable file, by the file's name."""
    num_bytes: int
    skipped: Mapping[str, str]
    """The reason why each other file is not used."""

    @classmethod
    def scan(cls, path: str | Path, column: str, progress: Progress = SILENT) -> DocumentStream:
        """Validate and measure a dataset, or its test split if it has one. Raise `DataError` if it has no text."""

        def measure(reader: Reader) -> tuple[tuple[Reader, int], int]:
            num_bytes = _count_bytes(reader(ScratchFile()))
            return (reader, num_bytes), num_bytes

        skipped = dict[str, str]()
        files, _ = _scan(path, column, measure, skipped, progress, for_scoring=True)
        return cls({name: reader for name, (reader, _) in files.items()}, sum(n for _, n in files.values()), skipped)

    def __iter__(self) -> Iterator[Document]:
        scratch = ScratchFile()
        for name, reader in self.readers.items():
            try:
                yield from reader(scratch)
            except DataError as error:
                raise DataError(f"{name} changed after the dataset was scanned: {error}") from error


def _count_bytes(documents: Iterable[Document]) -> int:
    return sum(len(document.text) for document in documents)


def _scan(
    location: str | os.PathLike[str],
    column: str,
    read: Callable[[Reader], tuple[T, int]],
    skipped: dict[str, str],
    progress: Progress,
    *,
    for_scoring: bool,
) -> tuple[dict[str, T], dict[str, str]]:
    """Read the files that belong to the data, and add the others to `skipped`.

    Args:
        read: Reads one file, and returns a result and the number of bytes of text.

    Returns:
        The result of `read` for each file name, and the split (train, validation or test) of each file that has one.
    """
    check_dataset_exists(location)
    path = Path(location)
    readers, sizes = _list_readers(path, column, skipped)
    splits = layout.find_splits(sizes)
    unused = layout.find_unused(sizes, splits, for_scoring=for_scoring)
    skipped |= unused
    results = dict[str, T]()
    used_sizes = dict[str, int]()
    failed_sizes = dict[str, int]()
    hints = dict[str, str]()
    progress.begin("scanning the dataset", len(readers) - len(unused), "files")
    for name in (name for name in readers if name not in unused):
        try:
            results[name], used_sizes[name] = read(readers[name])
        except (DataError, MissingPackage) as error:
            if not path.is_dir() and isinstance(error, MissingPackage):
                raise
            if not path.is_dir():
                raise DataError(f"cannot use {path}: {error.problem}", hint=error.hint) from None
            skipped[name] = error.problem
            hints[name] = error.hint
            # Images and the like were never meant as text, so they do not count toward refusing the folder.
            failed_sizes[name] = 0 if isinstance(error, NotText) else sizes[name]
        progress.advance(1)
    # Only the first reasons are shown, so move those that need no action to the end.
    for name in [name for name in skipped if not failed_sizes.get(name)]:
        skipped[name] = skipped.pop(name)
    _check_enough_used(path, used_sizes, failed_sizes, skipped, hints)
    return results, splits


def _check_enough_used(
    path: Path,
    used_sizes: Mapping[str, int],
    failed_sizes: Mapping[str, int],
    skipped: Mapping[str, str],
    hints: Mapping[str, str],
) -> None:
    """Raise `DataError` if there is no text, or if there is little beside the files that could not be read."""
    num_used_bytes = sum(size for name, size in used_sizes.items() if not layout.is_description(name))
    if sum(failed_sizes.values()) > MAX_FAILED_RATIO * num_used_bytes:
        largest = max(failed_sizes, key=failed_sizes.__getitem__)
        raise DataError(f"cannot use most of {path}, such as {largest}: {skipped[largest]}", hint=hints[largest])
    if not any(used_sizes.values()):
        reasons = "".join(f"; skipped {name}: {reason}" for name, reason in list(skipped.items())[:3])
        raise DataError(f"{path} has no non-empty document, so check the path{reasons}")


def _list_readers(path: Path, column: str, skipped: dict[str, str]) -> tuple[dict[str, Reader], dict[str, int]]:
    """Return the reader and the size on disk of each file. A split of a Hub dataset counts as a file of size 1."""
    readers: dict[str, Reader]
    if is_hub_dataset(path):
        splits = hub.open_splits(path)
        readers = {name: partial(_iter_split, name, rows, column, skipped) for name, rows in splits.items()}
        return readers, dict.fromkeys(splits, 1)
    files = dict(iter_files(path, skipped)) if path.is_dir() else {path.name: path}
    readers = {name: partial(_iter_documents, file, name, column) for name, file in files.items()}
    return readers, {name: file.stat().st_size for name, file in files.items()}


def iter_files(root: Path, skipped: dict[str, str]) -> Iterator[tuple[str, Path]]:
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
            if layout.GENERATED.fullmatch(path.name):
                skipped[relative_name(path)] = layout.REASON_METADATA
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
            raise NotText("not a regular file or folder")
        if not info.st_size:
            raise NotText("empty")
        with path.open("rb") as file:
            head = file.read(SAMPLE_BYTES)
            middle = os.pread(file.fileno(), SAMPLE_BYTES, info.st_size // 2) if info.st_size > SAMPLE_BYTES else b""
        suffix = layout.get_suffix(name)
        check_table_format(suffix, head)
        if head.startswith(COLUMNAR_MAGICS):
            yield from _iter_rows(name, read_column(iter_columnar_rows(path, head, column), column), scratch)
            return
        stream = open_compressed(path, head)
        if not stream and find_bom_encoding(head):  # A byte order mark names an encoding that must be converted.
            stream = path.open("rb")
        if stream:
            with stream:
                text = scratch.append(iter_utf8_blocks(iter_blocks(stream)))
        else:
            text = FileSlice(path, 0, info.st_size)
            check_text(head)
            check_text(middle)
        if parse := JSON_PARSERS.get(suffix):
            yield from _iter_rows(name, read_column(parse(text), column), scratch)
        else:
            yield Document(name, text)
    except OSError as error:
        raise DataError(_describe_os_error(error)) from error
    except (EOFError, zlib.error) as error:
        raise DataError(f"damaged ({error}); download or copy it again") from error


def _iter_split(
    name: str, rows: Iterable[object], column: str, skipped: dict[str, str], scratch: ScratchFile
) -> Iterator[Document]:
    return _iter_rows(name, hub.read_split(name, rows, column, skipped), scratch)


def _iter_rows(name: str, texts: Iterable[str], scratch: ScratchFile) -> Iterator[Document]:
    return (Document(f"{name}#{number}", row) for number, row in scratch.append_rows(texts))


def _find_copies(documents: Iterable[Document]) -> dict[str, str]:
    """Map each duplicate's name to the original's, so that one copy is not trained on while another is held out."""
    by_size: dict[int, list[Document]] = defaultdict(list)
    for document in documents:
        by_size[len(document.text)].append(document)
    return dict(copy for group in by_size.values() if len(group) > 1 for copy in _find_duplicates(group))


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
