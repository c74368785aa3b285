"""Lazy views of text on disk, which keep memory use independent of the dataset's size.

Bytes are read only when a batch needs them. Files are not memory-mapped, because a user may shorten a file during
training. Reading past the new end of a mapped file would kill the process with SIGBUS.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, TypeAlias

import numpy as np
import numpy.typing as npt

from spikemesh.errors import DataError

Bytes = npt.NDArray[np.uint8]

MAX_IN_MEMORY_BYTES = 64 << 20
"""Text up to this size is read once and kept in memory."""

BLOCK_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class FileSlice:
    """A byte range of a file, which `bytes()` reads on demand. `file` is a path or an open temporary file."""

    file: Path | IO[bytes]
    start: int
    num_bytes: int

    def __len__(self) -> int:
        return self.num_bytes

    def __getitem__(self, part: slice) -> FileSlice:
        start, stop, _ = part.indices(self.num_bytes)
        return FileSlice(self.file, self.start + start, max(0, stop - start))

    def __bytes__(self) -> bytes:
        """Read the range, or raise `DataError` if the file was removed or truncated."""
        try:
            if isinstance(self.file, Path):
                with self.file.open("rb") as file:
                    data = self._read(file)
            else:
                data = self._read(self.file)
        except OSError as error:
            raise DataError(f"cannot read {self.file}: {error.strerror}. Restore the file and restart.") from error
        if len(data) < self.num_bytes:
            raise DataError(f"{self.file} was truncated after the dataset was scanned. Restart to scan it again.")
        return data

    def iter_lines(self) -> Iterator[bytes]:
        """Yield the lines, including their line endings."""
        rest = b""
        for start in range(0, self.num_bytes, BLOCK_BYTES):
            *lines, rest = (rest + bytes(self[start : start + BLOCK_BYTES])).splitlines(keepends=True)
            yield from lines
            if len(rest) > MAX_IN_MEMORY_BYTES:
                raise DataError(f"a line is longer than {MAX_IN_MEMORY_BYTES >> 20} MiB")
        yield rest

    def _read(self, file: IO[bytes]) -> bytes:
        """Read the range with `pread`, which has no shared file position that concurrent readers could disturb."""
        parts = []
        remaining = self.num_bytes
        offset = self.start
        while remaining and (part := os.pread(file.fileno(), remaining, offset)):
            parts.append(part)
            remaining -= len(part)
            offset += len(part)
        return b"".join(parts)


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
        """Return the documents between consecutive `offsets` of a file. The offsets must be strictly ascending."""
        text = cls([])
        text.documents = _FileDocuments(path, offsets)
        text._boundaries = offsets - offsets[0] if offsets[0] else offsets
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


def concatenate(sources: Sequence[Source]) -> ConcatenatedText:
    """Concatenate documents, and load them into memory if they total at most `MAX_IN_MEMORY_BYTES`."""
    text = ConcatenatedText(sources)
    return ConcatenatedText([bytes(source) for source in sources]) if len(text) <= MAX_IN_MEMORY_BYTES else text


def take_spaced_pieces(text: Text, *, num_pieces: int, piece_bytes: int) -> list[bytes]:
    """Return evenly spaced pieces of `text` that do not overlap. A short text gives fewer, or one shorter piece.

    A piece that spans several documents is cut where they meet, because a model never reads across that place.
    """
    pieces: list[bytes] = []
    for part in find_spaced_slices(len(text), num_pieces, piece_bytes):
        piece = text[part]
        pieces += map(bytes, piece.documents) if isinstance(piece, ConcatenatedText) else [piece.tobytes()]
    return pieces


def find_spaced_slices(num_bytes: int, num_pieces: int, piece_bytes: int) -> list[slice]:
    """Return the positions of the pieces of `take_spaced_pieces` in a text of `num_bytes`."""
    num_pieces = max(1, min(num_pieces, num_bytes // piece_bytes))
    starts = np.linspace(0, max(0, num_bytes - piece_bytes), num_pieces).astype(np.int64)
    return [slice(start, start + piece_bytes) for start in starts.tolist()]
