"""Temporary storage for data that may be too large for memory, such as a large model's delta or a download."""

from __future__ import annotations

import mmap
import tempfile
import weakref
from pathlib import Path

from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import TEMP_SUFFIX, make_sparse, read_at, set_size, write_at
from spikemesh.utils.system.folders import get_temp_folder

MAX_HEAP_BYTES = 4 << 20
"""Data up to this size is held in memory, and larger data in a file."""

MAX_COPY_BYTES = 4_000_000_000
"""Larger data is computed again instead of being cached in a file, which would not stay in the system's memory."""

Blob = bytes | memoryview
"""Immutable bytes. Above `MAX_HEAP_BYTES`, they are usually a memory-mapped file, which the OS can page out."""


def map_file(fd: int) -> memoryview:
    """Map a whole file read-only. The result stays valid after the file is closed, or deleted by `remove_file`."""
    return memoryview(mmap.mmap(fd, 0, access=mmap.ACCESS_READ))


class Scratch:
    """A byte buffer with random access, in memory if it is small and otherwise in a file without a name.

    The file is never synced, and only the ranges that were written take disk space. The OS deletes it when this object
    and its views are gone, or when the process dies. Threads may access disjoint ranges concurrently.

    Args:
        max_bytes: An upper bound on the buffer's size.
        folder: A folder on the disk to use. None stands for `get_temp_folder()`.
        in_memory: Whether to hold even a large buffer in memory.

    Raises:
        StoreError: If the file cannot be created, written or read. A full disk raises `StoreFull`.
    """

    def __init__(self, max_bytes: int, folder: Path | None, *, in_memory: bool = False) -> None:
        self._folder = folder or get_temp_folder()
        self._memory = memoryview(bytearray(max_bytes)) if in_memory or max_bytes <= MAX_HEAP_BYTES else None
        if self._memory is None:
            with os_errors("writing a temporary file in", self._folder):
                file = tempfile.TemporaryFile(buffering=0, suffix=TEMP_SUFFIX, dir=self._folder)  # noqa: SIM115
            weakref.finalize(self, file.close).atexit = False  # A node may still be stopping in an exit handler.
            self._fd = file.fileno()
            make_sparse(self._fd)

    def write(self, offset: int, data: Blob) -> None:
        rest = memoryview(data).cast("B")
        if self._memory is not None:
            self._memory[offset : offset + len(rest)] = rest
            return
        with os_errors("writing a temporary file in", self._folder):
            write_at(self._fd, offset, rest)

    def read(self, offset: int, length: int) -> bytes:
        """Copy a range that has been written."""
        if self._memory is not None:
            return bytes(self._memory[offset : offset + length])
        with os_errors("reading a temporary file in", self._folder):
            return read_at(self._fd, offset, length)

    def map(self, length: int) -> memoryview:
        """Before the first write, return a read-only view of `length` bytes. It shows zeros, and later all writes."""
        if self._memory is not None:
            return self._memory[:length].toreadonly()
        with os_errors("writing a temporary file in", self._folder):
            set_size(self._fd, length)
            return map_file(self._fd)

    def view(self, offset: int, length: int) -> Blob:
        """Return a range that has been written and will not change. A large range of a file is not copied."""
        if length <= MAX_HEAP_BYTES or self._memory is not None:
            return self.read(offset, length)
        with os_errors("reading a temporary file in", self._folder):
            return map_file(self._fd)[offset : offset + length]
