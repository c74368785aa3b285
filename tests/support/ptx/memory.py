"""Global and shared memory, which check every access.

All threads run in lockstep here, so a kernel that lacks a barrier would still compute the right result. Races are
therefore found from the accesses themselves, as ThreadSanitizer does: each cell of memory remembers which thread last
wrote and read it, and when. Another thread may use the cell only if the two have synchronized since.
"""

from __future__ import annotations

import mmap
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from tests.support.ptx.errors import KernelError
from tests.support.ptx.observer import Access, Observer

Array = NDArray[Any]

WARP_SIZE = 32

_MAP_NORESERVE = 0x4000  # Linux's flag for a mapping that may be larger than the machine's memory.
_NEVER = 0  # The stamp of a cell that has not been accessed.


def allocate_zeros(size: int, dtype: type[np.generic]) -> Array:
    """Return an array that takes up memory only where it is touched."""
    num_bytes = max(1, size) * np.dtype(dtype).itemsize
    pages = mmap.mmap(-1, num_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_NORESERVE)
    return np.frombuffer(pages, dtype)


def materialize(tensor: Tensor) -> Tensor:
    """Return zeros on the CPU with the layout of a `meta` tensor. They take up memory only where they are touched."""
    storage = allocate_zeros(max(tensor.untyped_storage().nbytes(), tensor.element_size()), np.uint8)
    elements = torch.from_numpy(storage).view(tensor.dtype)
    return elements.as_strided(tensor.shape, tensor.stride(), tensor.storage_offset())


class Clock:
    """Knows which accesses are ordered by a barrier. A *stamp* is one number for a thread and a time."""

    def __init__(self, num_programs: int, threads_per_program: int) -> None:
        self.threads_per_program = threads_per_program
        self._num_threads = num_programs * threads_per_program
        self._time = 1
        self._synchronized_at = np.ones(self._num_threads, np.int64)

    def synchronize(self, threads: Array) -> None:
        """Record that `threads` have passed a barrier for their program."""
        self._time += 1
        self._synchronized_at[threads] = self._time

    def stamp(self, threads: Array) -> Array:
        return self._time * self._num_threads + threads

    def may_overlap(self, stamps: Array, threads: Array) -> Array:
        """Return where a GPU could execute the earlier accesses `stamps` after what `threads` do now."""
        times, others = np.divmod(stamps, self._num_threads)
        same_program = others // self.threads_per_program == threads // self.threads_per_program
        ordered = (stamps == _NEVER) | (others == threads)
        ordered |= same_program & (times < self._synchronized_at[threads])
        return ~ordered


class Buffer:
    """An array of cells that detects data races.

    Shapes: T threads each access C consecutive cells, which are B bytes.
    """

    def __init__(self, cells: Array, clock: Clock) -> None:
        self._cells = cells
        self._clock = clock
        self._is_written = False
        self._writers = allocate_zeros(len(cells), np.int64)
        # Many threads can read a cell at once. If any of them races with a writer, then the first or the last does.
        self._first_readers = allocate_zeros(len(cells), np.int64)
        self._last_readers = allocate_zeros(len(cells), np.int64)

    def load(self, threads: Array, offsets: Array, num_bytes: int, *, must_be_written: bool = False) -> Array:
        """Return the bytes [T, B] at the byte offsets [T]."""
        cells_TC = self._find_cells(offsets, num_bytes)
        threads_T1 = threads[:, None]
        if must_be_written and (self._writers[cells_TC] == _NEVER).any():
            raise KernelError("uninitialized read: no thread has written this memory")
        if self._is_written and self._clock.may_overlap(self._writers[cells_TC], threads_T1).any():
            raise KernelError("data race: a thread reads what another one wrote, without a barrier in between")
        stamps_T1 = self._clock.stamp(threads_T1)
        self._last_readers[cells_TC] = stamps_T1  # Where an index repeats, NumPy keeps the last value.
        self._first_readers[cells_TC[::-1].copy()] = stamps_T1[::-1].copy()
        return self._cells[cells_TC].view(np.uint8)

    def store(self, threads: Array, offsets: Array, data: Array) -> None:
        """Write the bytes [T, B] at the byte offsets [T]."""
        cells_TC = self._find_cells(offsets, data.shape[1])
        threads_T1 = threads[:, None]
        values_TC = data.view(self._cells.dtype)
        # Triton lets several threads hold the same element, and all may store it. Their order does not matter.
        changes_TC = self._cells[cells_TC] != values_TC
        for stamps in (self._writers, self._first_readers, self._last_readers):
            earlier_TC = stamps[cells_TC]
            if earlier_TC.any() and (changes_TC & self._clock.may_overlap(earlier_TC, threads_T1)).any():
                raise KernelError("data race: a thread overwrites what another one used, without a barrier in between")
        self._cells[cells_TC] = values_TC
        if not _agree(self._cells[cells_TC].view(np.uint8), data):
            raise KernelError("data race: threads store different values at the same address")
        self._writers[cells_TC] = self._clock.stamp(threads_T1)
        self._is_written = True

    def add(self, threads: Array, offsets: Array, values: Array) -> None:
        """Add the numbers [T] atomically. Such additions do not race with each other, but they do with a store."""
        self.load(threads, offsets, values.itemsize)
        np.add.at(self._cells.view(values.dtype), offsets // values.itemsize, values)

    def _find_cells(self, offsets: Array, num_bytes: int) -> Array:
        cell_bytes = self._cells.itemsize
        if num_bytes % cell_bytes or (offsets % num_bytes).any():
            raise KernelError(f"misaligned access of {num_bytes} bytes")
        return (offsets // cell_bytes)[:, None] + np.arange(num_bytes // cell_bytes)


def _agree(stored: Array, wanted: Array) -> bool:
    """Return whether bytes [T, B] are the same, apart from the rounding errors of float32.

    After a sum across a warp, every thread holds the total, but each has rounded it in its own way.
    """
    if np.array_equal(stored, wanted):
        return True
    if stored.shape[1] % 4:
        return False
    numbers = wanted.view(np.float32)
    return bool(np.abs(stored.view(np.float32) - numbers).max() <= 1e-6 * np.abs(numbers).max())


class SharedMemory:
    """The scratch memory of each program, through which its threads exchange values."""

    def __init__(self, num_programs: int, num_bytes: int, clock: Clock) -> None:
        self._num_bytes = num_bytes
        self._stride = -(-num_bytes // 16) * 16  # Each program's part is aligned for the widest access.
        self._threads_per_program = clock.threads_per_program
        self._buffer = Buffer(allocate_zeros(num_programs * self._stride, np.uint8), clock)

    def load(self, threads: Array, addresses: Array, num_bytes: int) -> Array:
        return self._buffer.load(threads, self._locate(threads, addresses, num_bytes), num_bytes, must_be_written=True)

    def store(self, threads: Array, addresses: Array, data: Array) -> None:
        self._buffer.store(threads, self._locate(threads, addresses, data.shape[1]), data)

    def _locate(self, threads: Array, addresses: Array, num_bytes: int) -> Array:
        _check_bounds("shared memory", addresses, num_bytes, range(self._num_bytes))
        return threads // self._threads_per_program * self._stride + addresses


class _Argument(NamedTuple):
    name: str
    buffer: Buffer
    extent: range  # The bytes of the storage from the tensor's first element to its last.


class GlobalMemory:
    """The tensors of a launch.

    Each argument gets addresses that are far from all others, so a stray access cannot land in another tensor.
    """

    _SPACING = 1 << 48

    def __init__(self, tensors: Mapping[str, Tensor], clock: Clock, observer: Observer | None) -> None:
        self.pointers: dict[str, int] = {}
        self._arguments: dict[int, _Argument] = {}
        self._observer = observer
        buffers: dict[tuple[int, int], Buffer] = {}  # Views of one tensor share a buffer, so that they can race.
        for number, (name, tensor) in enumerate(tensors.items(), start=1):
            tensor = materialize(tensor) if tensor.is_meta else tensor
            key = tensor.untyped_storage().data_ptr(), tensor.element_size()
            if key not in buffers:
                buffers[key] = Buffer(_view_storage(tensor), clock)
            extent = _find_extent(tensor)
            self._arguments[number] = _Argument(name, buffers[key], extent)
            self.pointers[name] = number * self._SPACING + extent.start

    def load(self, threads: Array, addresses: Array, num_bytes: int) -> Array:
        buffer, offsets = self._locate(Access.LOAD, threads, addresses, num_bytes)
        return buffer.load(threads, offsets, num_bytes)

    def store(self, threads: Array, addresses: Array, data: Array) -> None:
        buffer, offsets = self._locate(Access.STORE, threads, addresses, data.shape[1])
        buffer.store(threads, offsets, data)

    def add(self, threads: Array, addresses: Array, values: Array) -> None:
        buffer, offsets = self._locate(Access.ATOMIC, threads, addresses, values.itemsize)
        buffer.add(threads, offsets, values)

    def _locate(self, kind: Access, threads: Array, addresses: Array, num_bytes: int) -> tuple[Buffer, Array]:
        number = round(int(addresses[0]) / self._SPACING)
        if number not in self._arguments:
            raise KernelError(f"out of bounds: the address {int(addresses[0]):#x} is not near any tensor")
        name, buffer, extent = self._arguments[number]
        offsets = addresses - number * self._SPACING
        _check_bounds(name, offsets, num_bytes, extent)
        if self._observer is not None:
            self._observer.on_global_access(name, kind, threads, offsets, num_bytes)
        return buffer, offsets


def _view_storage(tensor: Tensor) -> Array:
    """Return the memory that a tensor is a view of, as one unsigned integer per element."""
    storage = torch.empty(0, dtype=torch.uint8, device="cpu").set_(tensor.untyped_storage())
    return storage.numpy().view(f"u{tensor.element_size()}")


def _find_extent(tensor: Tensor) -> range:
    first = int(tensor.storage_offset())
    last = first + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    stop = last + 1 if tensor.numel() else first
    return range(first * tensor.element_size(), stop * tensor.element_size())


def _check_bounds(name: str, offsets: Array, num_bytes: int, extent: range) -> None:
    start = int(offsets.min())
    stop = int(offsets.max()) + num_bytes
    if start < extent.start or stop > extent.stop:
        raise KernelError(
            f"out of bounds: threads access the bytes {start}:{stop} of {name}, which has {extent.start}:{extent.stop}"
        )
