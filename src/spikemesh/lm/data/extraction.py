"""Extract the text from compressed files and tables.

Training reads text at random offsets, which these formats do not allow. Their text is therefore streamed into an
anonymous temporary file, which is deleted when the process exits.
"""

from __future__ import annotations

import gzip
import os
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, Any, cast

from spikemesh.errors import MissingPackage, StoreError, StoreFull
from spikemesh.lm.data.documents import FileSlice
from spikemesh.utils.system import NO_SPACE_ERRNOS

GZIP_MAGIC = b"\x1f\x8b"
ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
"""The leading bytes that identify each format, regardless of the file name."""

READ_BYTES = 1 << 20


class ScratchFile:
    """An append-only temporary file for all extracted text. It is created on the first write."""

    def __init__(self) -> None:
        # Prefer /var/tmp, because /tmp is backed by memory on many systems.
        self._folder = os.environ.get("TMPDIR") or ("/var/tmp" if Path("/var/tmp").is_dir() else tempfile.gettempdir())
        self._file: IO[bytes] | None = None
        self._end = 0

    def append(self, blocks: Iterable[bytes]) -> FileSlice:
        """Append `blocks` as one document and return a view of it.

        Raises:
            StoreError: If writing fails. It is a `StoreFull` if the disk is full.
        """
        start = self._end
        for block in blocks:
            try:
                self._file = self._file or tempfile.TemporaryFile(dir=self._folder, buffering=0)  # noqa: SIM115
                remaining = memoryview(block)
                while remaining:
                    remaining = remaining[self._file.write(remaining) :]
            except OSError as error:
                is_full = error.errno in NO_SPACE_ERRNOS
                raise (StoreFull if is_full else StoreError)(
                    f"Cannot extract the dataset into {self._folder} ({error.strerror}). Set TMPDIR to another folder, "
                    "or extract the dataset yourself to a disk with enough space."
                ) from error
            self._end += len(block)
        return FileSlice(self._file or Path(os.devnull), start, self._end - start)

    def append_rows(self, texts: Iterable[str]) -> Iterator[tuple[int, FileSlice]]:
        """Append each non-empty row as its own document, and yield `(row number, view)`. Row numbers start at 1."""
        buffer: list[tuple[int, bytes]] = []
        num_bytes = 0
        for row_number, text in enumerate(texts, 1):
            if text:
                buffer.append((row_number, text.encode("utf-8", "replace")))
                num_bytes += len(buffer[-1][1])
            if num_bytes > READ_BYTES:
                yield from self._flush_rows(buffer)
                buffer = []
                num_bytes = 0
        yield from self._flush_rows(buffer)

    def _flush_rows(self, rows: list[tuple[int, bytes]]) -> Iterator[tuple[int, FileSlice]]:
        file_slice = self.append([b"".join(text for _, text in rows)] if rows else [])
        offset = 0
        for row_number, text in rows:
            yield row_number, file_slice[offset : offset + len(text)]
            offset += len(text)


def open_compressed(path: Path, head: bytes) -> IO[bytes] | None:
    """Open a gzip or Zstandard file. Return None if `head`, the file's first bytes, shows neither format."""
    if head.startswith(GZIP_MAGIC):
        return cast(IO[bytes], gzip.open(path))
    if head.startswith(ZSTD_MAGIC):
        stream: IO[bytes] = import_pyarrow("a .zst file").input_stream(str(path), compression="zstd")
        return stream
    return None


def iter_blocks(stream: IO[bytes]) -> Iterator[bytes]:
    while block := stream.read(READ_BYTES):
        yield block


def import_pyarrow(file_kind: str) -> Any:
    try:
        import pyarrow
    except ModuleNotFoundError as error:
        raise MissingPackage({"pyarrow": "text"}, f"reading {file_kind}") from error
    return pyarrow
