"""Text that is read where a window is drawn: ten gigabytes take no more memory than ten megabytes.

Files are not mapped into memory. One that becomes shorter while it is would end the process, and people go on writing
in theirs.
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
"""A text that is not larger is read once, and then is in memory."""


STRETCH_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class Extract:
    """Bytes of a file, read when they are asked for; `file` may also be an open one without a name."""

    file: Path | IO[bytes]
    start: int
    num_bytes: int

    def __len__(self) -> int:
        return self.num_bytes

    def __getitem__(self, part: slice) -> Extract:
        start, stop, _ = part.indices(self.num_bytes)
        return Extract(self.file, self.start + start, max(0, stop - start))

    def __bytes__(self) -> bytes:
        """`DataError` if they are not there any more."""
        try:
            if isinstance(self.file, Path):
                with self.file.open("rb") as file:
                    data = self._read(file)
            else:
                data = self._read(self.file)
        except OSError as error:
            raise DataError(f"expected to read {self.file}: {error.strerror}; put it back and start again") from error
        if len(data) < self.num_bytes:
            raise DataError(f"{self.file} is shorter than when it was looked at; start again to look at it anew")
        return data

    def lines(self) -> Iterator[bytes]:
        """Each with its end."""
        rest = b""
        for start in range(0, self.num_bytes, STRETCH_BYTES):
            *whole, rest = (rest + bytes(self[start : start + STRETCH_BYTES])).splitlines(keepends=True)
            yield from whole
            if len(rest) > MAX_IN_MEMORY_BYTES:
                raise DataError(f"expected lines, got one of more than {MAX_IN_MEMORY_BYTES >> 20} MiB")
        yield rest

    def _read(self, file: IO[bytes]) -> bytes:
        """At its place, whoever else reads the same file."""
        parts, left, place = [], self.num_bytes, self.start
        while left and (part := os.pread(file.fileno(), left, place)):
            parts.append(part)
            left, place = left - len(part), place + len(part)
        return b"".join(parts)


Source: TypeAlias = bytes | Extract


class Documents:
    """Documents one after the other, as an array that need not be in memory. NumPy may be given a part of it."""

    def __init__(self, sources: Sequence[Source]) -> None:
        self._sources = sources
        self._ends = np.cumsum([0, *map(len, sources)])

    @property
    def starts(self) -> npt.NDArray[np.int64]:
        """Where each document begins, or what is there of it."""
        return self._ends[:-1]

    def __len__(self) -> int:
        return int(self._ends[-1])

    def __getitem__(self, part: slice) -> Documents:
        start, stop, _ = part.indices(len(self))
        first = int(np.searchsorted(self._ends, start, side="right")) - 1
        chosen: list[Source] = []
        while first < len(self._sources) and self._ends[first] < stop:
            begin = int(self._ends[first])
            chosen.append(self._sources[first][max(0, start - begin) : stop - begin])
            first += 1
        return Documents(chosen)

    def __bytes__(self) -> bytes:
        return b"".join(map(bytes, self._sources))

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> npt.NDArray[Any]:
        return np.frombuffer(bytes(self), np.uint8).astype(dtype or np.uint8, copy=False)


Text: TypeAlias = Bytes | Documents
"""An array is one document."""


def text_of(sources: Sequence[Source]) -> Documents:
    """All of them in one, and in memory if it is small."""
    text = Documents(sources)
    return Documents([bytes(source) for source in sources]) if len(text) <= MAX_IN_MEMORY_BYTES else text


def windows_of(text: Text, starts: npt.NDArray[np.int64], length: int) -> npt.NDArray[np.int64]:
    """`length` bytes from each of `starts` on: [B, length]."""
    if isinstance(text, Documents):
        return np.stack([np.asarray(text[start : start + length]) for start in starts.tolist()]).astype(np.int64)
    windows: npt.NDArray[np.int64] = text[starts[:, None] + np.arange(length)].astype(np.int64)
    return windows


def beginnings(text: Text, starts: npt.NDArray[np.int64], length: int) -> npt.NDArray[np.bool_]:
    """Which of the `length` bytes from each of `starts` on are the first of a document: [B, length]."""
    documents = text.starts if isinstance(text, Documents) else np.zeros(1, np.int64)
    places = starts[:, None] + np.arange(length)
    first: npt.NDArray[np.bool_] = documents[np.searchsorted(documents, places, side="right") - 1] == places
    return first
