"""Training text as people have it: what lies at a path is found and looked at.

What a file holds is told by its bytes, as names are anything. Of a large file only samples are looked at.
"""

from __future__ import annotations

import hashlib
import os
import stat
import zlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

from spikemesh.errors import DataError, MissingPackage
from spikemesh.progress import SILENT, Progress
from spikemesh.train.data.documents import Extract, Source
from spikemesh.train.data.extraction import PARQUET, Unpacked, json_texts, parquet_texts, parts_of, stream_of

SAMPLE_BYTES = 16 << 10
MOST_CONTROLS = 0.02
"""Share of control characters in a text. Random and packed bytes have a tenth."""

CONTROLS = bytes({*range(32), 127} - set(b"\t\n\v\f\r\x1b"))

KEY = b" PRIVATE KEY-----\n"
NODE = "the folder of a node, with its key"
UTF16 = "UTF-16, and UTF-8 is read; convert it with `iconv -f UTF-16 -t UTF-8 OLD > NEW`"
BINARY = "binary and not text; convert or unpack it first"
PROGRAMS_OWN = "hidden, or made by programs"
NOT_FOLLOWED = "a symbolic link to a folder, which is not followed; name that folder itself"


@dataclass(frozen=True, slots=True)
class Document:
    """One file, or one row of a .jsonl or .parquet: the name decides on which side of the split it falls."""

    name: str
    text: Source


@dataclass(frozen=True)
class Found:
    """What lies at a path: documents, and what was left out with the reason, by name."""

    documents: list[Document] = field(default_factory=list)
    left_out: dict[str, str] = field(default_factory=dict)


def find_text(path: Path, column: str, progress: Progress = SILENT) -> Found:
    """The text in a file or a folder. `column` is the field of rows that holds it.

    `DataError` for a single file that cannot be used; in a folder it is left out.
    """
    found, unpacked = Found(), Unpacked()
    if path.is_dir():
        files = list(_files(path, found.left_out))
        progress.begin("looking at text", len(files), "files")
        for name, file in files:
            try:
                found.documents.extend(_documents(file, name, column, unpacked))
            except (DataError, MissingPackage) as error:
                found.left_out[name] = str(error)
            progress.advance(1)
    elif path.exists():
        progress.begin(f"looking at {path.name}", 0)
        try:
            found.documents.extend(_documents(path, path.name, column, unpacked))
        except DataError as error:
            raise DataError(f"{path} is no text that can be used: {error}") from error
    else:
        raise DataError(f"expected text at {path}, found nothing there; give a file or a folder")
    return _without_copies(found)


def _files(root: Path, left_out: dict[str, str]) -> Iterator[tuple[str, Path]]:
    """Every file below `root` once, by its name from there, also where a symbolic link leads to it."""
    seen: dict[tuple[int, int], str] = {}

    def name_of(path: Path) -> str:
        return path.relative_to(root).as_posix()

    def refused(error: OSError) -> None:
        left_out[name_of(Path(os.fsdecode(error.filename)))] = _why(error)

    for folder, folders, files in os.walk(root, onerror=refused):
        if "identity.key" in files:
            left_out[name_of(Path(folder))] = NODE
            folders.clear()
            continue
        for path in (Path(folder, name) for name in sorted(folders)):
            if path.name.startswith(".") or path.name == "__pycache__" or path.is_symlink():
                left_out[name_of(path)] = NOT_FOLLOWED if path.is_symlink() else PROGRAMS_OWN
                folders.remove(path.name)
        folders.sort()
        for path in (Path(folder, name) for name in sorted(files)):
            if path.name.startswith("."):  # they may hold keys
                left_out[name_of(path)] = PROGRAMS_OWN
                continue
            try:
                at = path.stat()
            except OSError as error:
                refused(error)
                continue
            first = seen.setdefault((at.st_dev, at.st_ino), name_of(path))
            if first == name_of(path):
                yield first, path
            else:
                left_out[name_of(path)] = f"the same file as {first}"


def _why(error: OSError) -> str:
    return f"it cannot be read ({error.strerror or error})"


def _documents(path: Path, name: str, column: str, unpacked: Unpacked) -> list[Document]:
    """What one file holds. `DataError` says what is wrong with it, without its name."""
    try:
        about = path.stat()
        if not stat.S_ISREG(about.st_mode):
            raise DataError("neither a file nor a folder")
        if not about.st_size:
            raise DataError("empty")
        with path.open("rb") as file:
            head = file.read(SAMPLE_BYTES)
            middle = os.pread(file.fileno(), SAMPLE_BYTES, about.st_size // 2)
        if head.startswith(PARQUET):
            return [Document(f"{name}#{n}", text) for n, text in unpacked.rows(parquet_texts(path, column))]
        if (stream := stream_of(path, head)) is not None:
            with stream:
                text = unpacked.keep(_text_parts(stream))
            inner = Path(name).with_suffix("")
        else:
            text, inner = Extract(path, 0, about.st_size), Path(name)
            _check_text(head)
            _check_text(middle)
        if inner.suffix.lower() != ".jsonl":
            return [Document(name, text)]
        return [Document(f"{name}#{n}", row) for n, row in unpacked.rows(json_texts(text.lines(), column))]
    except OSError as error:
        raise DataError(_why(error)) from error
    except (EOFError, zlib.error) as error:
        raise DataError(f"damaged ({error}); download or copy it again") from error


def _text_parts(stream: IO[bytes]) -> Iterator[bytes]:
    """`DataError` at the first, before a packed disk is unpacked."""
    for number, part in enumerate(parts_of(stream)):
        if not number:
            _check_text(part[:SAMPLE_BYTES])
        yield part


def _check_text(sample: bytes) -> None:
    """`DataError` for what is no text in UTF-8, or in one of the older encodings that have a byte for a letter."""
    fewer, more = sorted((sample[::2].count(0), sample[1::2].count(0)))
    if sample.startswith((b"\xff\xfe", b"\xfe\xff")) or more > len(sample) / 8 > 16 * fewer:
        raise DataError(UTF16)
    if KEY in sample:
        raise DataError("a private key, and everybody gets what is trained")
    num_controls = len(sample) - len(sample.translate(None, CONTROLS))
    if sample.startswith(b"%PDF") or fewer + more or num_controls > MOST_CONTROLS * len(sample):
        raise DataError(BINARY)


def _without_copies(found: Found) -> Found:
    """Of equal documents the first by name stays: else one could be trained on and its copy measured on."""
    alike: dict[int, list[Document]] = defaultdict(list)
    for document in found.documents:
        alike[len(document.text)].append(document)
    copies = dict(copy for group in alike.values() if len(group) > 1 for copy in _copies(group))
    left_out = found.left_out | {name: f"a copy of {first}" for name, first in copies.items()}
    return Found([document for document in found.documents if document.name not in copies], left_out)


def _copies(alike: Sequence[Document]) -> Iterator[tuple[str, str]]:
    """(name, name of the first) of those that are equal. Whole texts are only read where their beginnings are equal."""
    begun: dict[bytes, list[Document]] = defaultdict(list)
    for document in sorted(alike, key=lambda one: one.name):
        begun[bytes(document.text[:SAMPLE_BYTES])].append(document)
    for group in begun.values():
        seen: dict[bytes, str] = {}
        for document in group if len(group) > 1 else ():
            first = seen.setdefault(_digest(document.text), document.name)
            if first != document.name:
                yield document.name, first


def _digest(text: Source) -> bytes:
    digest = hashlib.blake2b()
    for start in range(0, len(text), 1 << 20):
        digest.update(bytes(text[start : start + (1 << 20)]))
    return digest.digest()
