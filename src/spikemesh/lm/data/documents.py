"""Lazy views of text in memory or in a cache file, which keep memory use independent of the dataset's size."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from spikemesh.errors import StoreError
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import open_reader

Bytes = npt.NDArray[np.uint8]


@dataclass(frozen=True, slots=True)
class FileSlice:
    """A byte range of a file, which `bytes()` reads on demand."""

    file: Path
    start: int
    num_bytes: int

    def __len__(self) -> int:
        return self.num_bytes

    def __getitem__(self, part: slice) -> FileSlice:
        start, stop, _ = part.indices(self.num_bytes)
        return FileSlice(self.file, self.start + start, max(0, stop - start))

    def __bytes__(self) -> bytes:
        """Read the range, or raise `StoreError` if the file was removed or truncated."""
        with os_errors("reading", self.file), open_reader(self.file) as file:
            file.seek(self.start)
            data = file.read(self.num_bytes)
        if len(data) < self.num_bytes:
            raise StoreError(f"{self.file} was truncated while it was in use.")
        return data


Source: TypeAlias = bytes | FileSlice


@dataclass(frozen=True)
class _FileDocuments(Sequence[Source]):
    """The documents between consecutive `offsets` of a file. Unlike a list, this needs no object for each."""

    path: Path
    offsets: npt.NDArray[np.int64]

    def __len__(self) -> int:
        return len(self.offsets) - 1

    def __getitem__(self, index: int) -> FileSlice:  # type: ignore[override]
        start = int(self.offsets[:-1][index])
        stop = int(self.offsets[1:][index])
        return FileSlice(self.path, start, stop - start)


class ConcatenatedText:
    """The lazy concatenation of several documents. Empty documents are dropped.

    It can be sliced like a byte array without reading any data. `bytes()` and `np.asarray()` load it into memory.
    """

    def __init__(self, sources: Sequence[Source]) -> None:
        self.documents: Sequence[Source] = [source for source in sources if len(source)]
        self._boundaries = np.cumsum([0, *map(len, self.documents)])

    @classmethod
    def from_file(cls, path: Path, offsets: npt.NDArray[np.int64]) -> ConcatenatedText:
        """Return the documents between consecutive `offsets` of a file. The offsets must ascend strictly from 0."""
        text = cls([])
        text.documents = _FileDocuments(path, offsets)
        text._boundaries = offsets
        return text

    def iter_documents(self, start: int) -> Iterator[tuple[Source, int]]:
        """Yield the documents from the byte offset `start` on, each with the offset within it at which to begin."""
        first = int(np.searchsorted(self._boundaries, start, side="right")) - 1
        for index in range(first, len(self.documents)):
            yield self.documents[index], max(0, start - int(self._boundaries[index]))

    def __len__(self) -> int:
        return int(self._boundaries[-1])

    def __getitem__(self, part: slice) -> ConcatenatedText:
        start, stop, _ = part.indices(len(self))
        index = int(np.searchsorted(self._boundaries, start, side="right")) - 1
        sources: list[Source] = []
        while index < len(self.documents) and self._boundaries[index] < stop:
            begin = int(self._boundaries[index])
            sources.append(self.documents[index][max(0, start - begin) : stop - begin])
            index += 1
        return ConcatenatedText(sources)

    def __bytes__(self) -> bytes:
        return b"".join(map(bytes, self.documents))

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> npt.NDArray[Any]:
        return np.frombuffer(bytes(self), np.uint8).astype(dtype or np.uint8, copy=False)


Text: TypeAlias = Bytes | ConcatenatedText
"""Training text. A plain array counts as a single document."""


def to_documents(text: Text) -> ConcatenatedText:
    return text if isinstance(text, ConcatenatedText) else ConcatenatedText([text.tobytes()])


def take_spaced_pieces(text: Text, *, num_pieces: int, piece_bytes: int) -> list[bytes]:
    """Return evenly spaced pieces of `text` that do not overlap. A short text gives fewer, or one shorter piece.

    A piece that spans several documents is cut where they meet, because a model never reads across that place.
    """
    pieces: list[bytes] = []
    for part in find_spaced_slices(len(text), num_pieces, piece_bytes):
        pieces += map(bytes, to_documents(text[part]).documents)
    return pieces


def find_spaced_slices(num_bytes: int, num_pieces: int, piece_bytes: int) -> list[slice]:
    """Return the positions of the pieces of `take_spaced_pieces` in a text of `num_bytes`."""
    num_pieces = max(1, min(num_pieces, num_bytes // piece_bytes))
    starts = np.linspace(0, max(0, num_bytes - piece_bytes), num_pieces).astype(np.int64)
    return [slice(start, start + piece_bytes) for start in starts.tolist()]
