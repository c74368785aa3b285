"""How much memory this process has used and may still use, and settings of Linux's allocator that speed up training."""

from __future__ import annotations

import contextlib
import ctypes
import os
import sys
from pathlib import Path

from spikemesh.utils.system.linux import find_libc_function

CGROUP = Path("/sys/fs/cgroup")
"""Where Linux publishes the limits of a container."""

# Constants from <malloc.h> and <sys/mman.h> on Linux.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_MMAP_MAX = -4
_M_ARENA_MAX = -8
_MADV_HUGEPAGE = 14
_HUGE_PAGE_BYTES = 2 << 20


def keep_freed_memory(max_block_bytes: int = 1 << 30) -> bool:
    """Make the allocator reuse the memory of freed tensors. Return False if the C library is not glibc.

    By default glibc returns every freed block above 32 MB to the OS. Each training step must then get the memory for
    its activations from the OS again, which can nearly double the step time. This function makes glibc keep freed
    blocks. It also makes all threads share one heap (arena), because a per-thread heap always returns freed blocks
    above 64 MB to the OS.

    The function also makes torch use huge pages, which speeds up access to large tensors. One neuron's activations at
    successive time steps lie kilobytes apart, so with 4 KiB pages each access would miss the CPU's address cache (TLB).

    Call this before starting any thread and before torch allocates a large tensor. A later call can lower
    `max_block_bytes`, the size above which freed blocks still go back to the OS.
    """
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")
    if (mallopt := find_libc_function("mallopt")) is None:
        return False
    # If malloc gets a block through mmap, freeing the block returns it to the OS. So let malloc use mmap only for
    # huge blocks. If glibc rejects the threshold (above 32 MiB before version 2.35), stop malloc from using mmap.
    avoids_mmap = mallopt(_M_MMAP_THRESHOLD, max_block_bytes) or mallopt(_M_MMAP_MAX, 0)
    # A trim threshold of -1 stops the heap from shrinking.
    return bool(avoids_mmap and mallopt(_M_TRIM_THRESHOLD, -1) and mallopt(_M_ARENA_MAX, 1))


def release_freed_memory() -> None:
    """Return the free parts of all heaps to the OS, if the C library is glibc."""
    if (malloc_trim := find_libc_function("malloc_trim")) is not None:
        malloc_trim(0)


def request_huge_pages(address: int, num_bytes: int) -> None:
    """Ask Linux to use huge (2 MiB) pages for a buffer. Only pages that lie entirely within the buffer are affected.

    Call this before the first write to the buffer. The first write to each page causes a page fault, and with ordinary
    4 KiB pages these faults take longer than computing the buffer's contents.
    """
    first = -(-address // _HUGE_PAGE_BYTES) * _HUGE_PAGE_BYTES
    size = (address + num_bytes) // _HUGE_PAGE_BYTES * _HUGE_PAGE_BYTES - first
    if size > 0 and (madvise := find_libc_function("madvise")) is not None:
        madvise(ctypes.c_void_p(first), ctypes.c_size_t(size), _MADV_HUGEPAGE)


def peak_rss_bytes() -> int:
    """Return the peak resident memory of this process."""
    if sys.platform == "win32":
        import psutil

        return int(psutil.Process().memory_info().peak_wset)
    import resource

    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024  # macOS reports bytes, other systems KiB.


def measure_rss_bytes(pid: int) -> int:
    """Return the resident memory of another process, or 0 if it has ended."""
    import psutil

    with contextlib.suppress(psutil.Error):
        return int(psutil.Process(pid).memory_info().rss)
    return 0


def total_memory_bytes() -> int:
    """Return the size of the machine's main memory."""
    import psutil

    return int(psutil.virtual_memory().total)


def available_memory_bytes() -> int:
    """Return how much more memory can be allocated without swapping, within the container's limit if there is one."""
    import psutil

    available = int(psutil.virtual_memory().available)
    with contextlib.suppress(OSError, ValueError):  # There is no cgroup, or its limit is "max".
        available = min(available, _read_container_room_bytes())
    return max(0, available)


def _read_container_room_bytes() -> int:
    limit = int((CGROUP / "memory.max").read_bytes())
    used = int((CGROUP / "memory.current").read_bytes())
    # `used` includes cached files, which the kernel drops when it needs the memory.
    with contextlib.suppress(OSError):
        counters = dict(line.split() for line in (CGROUP / "memory.stat").read_bytes().splitlines())
        used -= sum(int(counters.get(name, 0)) for name in (b"active_file", b"inactive_file"))
    return limit - used
