"""Write a blob piece by piece, if it is too large to build in memory.

`BlobStore.writing` uses this for a run's initial weights. The name is not known before the last piece, so the pieces go
to a temporary file, which `BlobStore` then hashes and renames.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from blake3 import blake3

from spikemesh.utils.files.atomic import discard
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import open_file, read_at, set_size, sync_file, temp_path, write_at

READ_BYTES = 1 << 20


class BlobWriter:
    """Writes the pieces of one fixed-size blob in any order. Unwritten ranges read as zeros."""

    def __init__(self, path: Path, fd: int, num_bytes: int) -> None:
        self._path = path
        self._fd = fd
        self._num_bytes = num_bytes
        self.digest = b""
        """The blob's hash. It is set once the blob has been stored."""

    def write(self, offset: int, data: bytes | memoryview) -> None:
        """Write `data` at `offset`. Raise `ValueError` for a range outside the blob, and `StoreFull` on a full disk."""
        rest = memoryview(data).cast("B")
        if offset < 0 or offset + len(rest) > self._num_bytes:
            raise ValueError(f"{len(rest)} bytes at offset {offset} do not fit in a {self._num_bytes}-byte blob")
        with os_errors("writing", self._path):
            write_at(self._fd, offset, rest)

    def compute_digest(self) -> bytes:
        """Hash the blob by reading it back, because its pieces may have been written out of order."""
        digest = blake3()
        offset = 0
        with os_errors("reading", self._path):
            while piece := read_at(self._fd, offset, READ_BYTES):
                digest.update(piece)
                offset += len(piece)
        return digest.digest()


@contextlib.contextmanager
def open_temp_blob(sibling: Path, num_bytes: int) -> Iterator[tuple[BlobWriter, Path]]:
    """Create a temporary file next to `sibling`. Yield a writer for that file, and the file's path.

    The file is synced when the block ends, or deleted if the block raises.
    """
    path = temp_path(sibling)
    with os_errors("writing", path):
        fd = open_file(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
    try:
        try:
            with os_errors("writing", path):
                set_size(fd, num_bytes)
            yield BlobWriter(path, fd, num_bytes), path
            with os_errors("writing", path):
                sync_file(fd)
        finally:
            os.close(fd)
    except BaseException:
        discard(path)
        raise
