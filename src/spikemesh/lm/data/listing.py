"""The listing of a dataset: its files, where they are, and how they are cut into pieces.

A *piece* is what a worker downloads at a time. The files are laid end to end, and that range of bytes is cut into
pieces of equal size. A piece may thus be a part of a large file, or hold many small ones. The pieces follow from the
sizes of the files alone, so nobody has to open the files to agree on them.
"""

from __future__ import annotations

import math
import os
import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from typing import Annotated, NamedTuple

import msgspec
from blake3 import blake3
from msgspec import Meta

from spikemesh.errors import InvalidData
from spikemesh.utils.addresses import is_plain_url
from spikemesh.utils.files.hub import COMMIT, REPO_ID

PIECE_BYTES = 8 << 20

DEFAULT_COLUMN = "text"
HELD_OUT_PERCENT = 5
"""This much of a dataset is held out if it has no validation split."""

MAX_FILES = 200_000
MAX_DATASET_BYTES = 1 << 46
"""A worker keeps 4 bytes per piece in memory, which makes 34 MB for a dataset of this size (70 TB)."""

HASH_PIN = re.compile(r"sha256=[0-9a-f]{64}")
ETAG_PIN = re.compile(r'"[!#-~]*"')
"""A strong ETag. A weak one, which starts with `W/`, does not promise that the bytes are the same."""
MAX_HASHED_BYTES = 256 << 20
"""A file that is pinned by its hash is downloaded whole before any of it is used, so it must fit into the cache."""

ShortText = Annotated[str, Meta(max_length=2048)]


class DataFile(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One file of a dataset.

    Attributes:
        name: A URL, or a path within a Hub repository or a local folder.
        num_bytes: The file's size.
        pin: Identifies the content. A URL has an ETag or `sha256=HEX`, and a local file has its modification time. A
            file on the Hub needs none, because the commit fixes its content.
    """

    name: ShortText
    num_bytes: Annotated[int, Meta(ge=1)]
    pin: ShortText = ""

    @property
    def path(self) -> str:
        """The name without the query of a URL, so that it ends with the file's extension."""
        return self.name.partition("?")[0] if is_plain_url(self.name) else self.name


class Hub(msgspec.Struct, frozen=True, tag="hub", forbid_unknown_fields=True):
    """The files are in one commit of a dataset repository on the Hugging Face Hub."""

    repo: ShortText
    commit: ShortText


class Web(msgspec.Struct, frozen=True, tag="web", forbid_unknown_fields=True):
    """The names of the files are URLs."""


class Folder(msgspec.Struct, frozen=True, tag="folder", forbid_unknown_fields=True):
    """The files are in a folder on this machine."""

    path: str


Origin = Hub | Web | Folder


class Listing(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Everything that a worker must know to read a dataset.

    Attributes:
        origin: Where the files are.
        column: The column of a table that holds the text.
        train: The files to train on.
        validation: The files of the dataset's own validation split, if it has one.
    """

    origin: Origin
    column: ShortText
    train: Annotated[tuple[DataFile, ...], Meta(min_length=1, max_length=MAX_FILES)]
    validation: Annotated[tuple[DataFile, ...], Meta(max_length=MAX_FILES)] = ()

    @property
    def num_bytes(self) -> int:
        """The size of the files to train on, as they are stored."""
        return sum(file.num_bytes for file in self.train)


class Excluded(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The bytes `start` to `stop` of any document with this key (see `compute_key`), on which no worker may train."""

    key: Annotated[bytes, Meta(max_length=32)]
    start: Annotated[int, Meta(ge=0)]
    stop: Annotated[int, Meta(ge=0)]


def check_shareable(listing: Listing) -> None:
    """Raise `InvalidData` unless a run may name these files. It must not name local ones, for example."""
    for problem in _find_problems(listing):
        raise InvalidData(f"the list of the dataset's files is invalid: {problem}")


def _find_problems(listing: Listing) -> Iterator[str]:
    files = (*listing.train, *listing.validation)
    if sum(file.num_bytes for file in files) > MAX_DATASET_BYTES:
        yield f"the files may have at most {MAX_DATASET_BYTES:,} bytes in all"
    if len({file.name for file in files}) < len(files):
        yield "a file is listed twice"
    match listing.origin:
        case Folder():
            yield "it names local files, and a run must not be able to read those of its workers"
        case Hub(repo, commit):
            if not REPO_ID.fullmatch(repo) or not COMMIT.fullmatch(commit):
                yield "it needs a repository of the form OWNER/NAME, and a commit of 40 hexadecimal digits"
            # A path that leads out of the repository could make a worker send its token for another one.
            for path in (repo, *(file.name for file in files)):
                if {"", ".", ".."} & set(re.split(r"[/\\]", path)):
                    yield f"{path!r} is not a plain relative path"
        case Web():
            for file in files:
                if not is_plain_url(file.name):
                    yield f"{file.name!r} is not an HTTP URL without a password"
                is_hashed = HASH_PIN.fullmatch(file.pin) and file.num_bytes <= MAX_HASHED_BYTES
                if not is_hashed and not ETAG_PIN.fullmatch(file.pin):
                    yield f"{file.name!r} needs an ETag, or a hash and at most {MAX_HASHED_BYTES:,} bytes"


class FilePart(NamedTuple):
    """The bytes of a file that belong to one piece."""

    file: DataFile
    offsets: range


class PieceTable(Sequence[list[FilePart]]):
    """The pieces of some files. Each is a list of the parts of files that it covers.

    Attributes:
        files: The files, in the order in which they are laid end to end.
        num_bytes: Their total size.
    """

    def __init__(self, files: Iterable[DataFile]) -> None:
        # Files with similar names tend to have similar text, and a piece should hold a mix.
        self.files = sorted(files, key=lambda file: blake3(os.fsencode(file.name)).digest())
        self._starts = [0, *accumulate(file.num_bytes for file in self.files)]
        self.num_bytes = self._starts[-1]

    def __len__(self) -> int:
        return math.ceil(self.num_bytes / PIECE_BYTES)

    def __getitem__(self, index: int) -> list[FilePart]:  # type: ignore[override]
        if not 0 <= index < len(self):
            raise IndexError(index)
        start = self.num_bytes * index // len(self)
        stop = self.num_bytes * (index + 1) // len(self)
        parts = []
        number = bisect_right(self._starts, start) - 1
        while self._starts[number] < stop:
            file = self.files[number]
            file_start = self._starts[number]
            offsets = range(max(0, start - file_start), min(file.num_bytes, stop - file_start))
            parts.append(FilePart(file, offsets))
            number += 1
        return parts
