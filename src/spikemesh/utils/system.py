"""Operating-system calls that are not portable, each with a fallback.

Linux provides all of them. On macOS and other POSIX systems a missing call costs speed or precision, never
correctness. Windows has no POSIX file locks, so importing this module on Windows raises `UnsupportedPlatform`.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import signal
import sys
import threading
import time
from functools import cache
from pathlib import Path
from typing import Any

from spikemesh.errors import UnsupportedPlatform

try:
    import fcntl
    import resource
except ImportError:
    raise UnsupportedPlatform("Windows is not supported; run spikemesh under WSL (https://aka.ms/wsl).") from None

NO_SPACE_ERRNOS = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EFBIG))

# Constants from <malloc.h>, <sys/mman.h>, <fcntl.h> and <stdio.h> on Linux.
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_MMAP_MAX = -4
_M_ARENA_MAX = -8
_MADV_HUGEPAGE = 14
_AT_FDCWD = -100
_RENAME_EXCHANGE = 2
_HUGE_PAGE_BYTES = 2 << 20


@cache
def _libc_function(name: str) -> Any:
    """Return a function of the Linux C library, or None if it is missing or this is another system."""
    return getattr(ctypes.CDLL(None, use_errno=True), name, None) if sys.platform == "linux" else None


def read_proc(name: str) -> str:
    """Return the contents of `/proc/<name>`, or an empty string on a system without it."""
    try:
        return Path("/proc", name).read_text()
    except OSError:
        return ""


def usable_cores() -> int:
    """Return the number of CPU cores that this process may run on."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def lower_thread_priority(niceness: int) -> None:
    """Raise the nice value of the calling thread and of any threads it starts later. Does nothing outside Linux."""
    if sys.platform == "linux":
        thread = threading.get_native_id()
        os.setpriority(os.PRIO_PROCESS, thread, max(niceness, os.getpriority(os.PRIO_PROCESS, thread)))


def treat_termination_as_interrupt() -> None:
    """Make SIGTERM and SIGHUP raise `KeyboardInterrupt`, like Ctrl-C, unless they are ignored or handled already."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)


def uptime_s() -> float:
    """Return a monotonic time in seconds that, unlike `time.monotonic`, advances while the machine is suspended."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def lock_file(fd: int, *, shared: bool = False) -> None:
    """Lock an open file with `flock` until the file is closed. If the lock is taken, raise `OSError` at once."""
    fcntl.flock(fd, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)


def unlock_file(fd: int) -> None:
    """Release a lock from `lock_file`. Closing the file would not, if a forked process has inherited it."""
    fcntl.flock(fd, fcntl.LOCK_UN)


def evict_from_cache(fd: int) -> None:
    """Flush a file to disk, and let the OS reuse its cache. Getting new memory costs more than filling it."""
    os.fsync(fd)
    if hasattr(os, "posix_fadvise"):
        with contextlib.suppress(OSError):  # It is only a hint.
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def swap_paths(first: Path, second: Path) -> bool:
    """Atomically swap the names of two files or folders. Return False if the OS or the file system cannot."""
    if (renameat2 := _libc_function("renameat2")) is None:
        return False
    if renameat2(_AT_FDCWD, os.fsencode(first), _AT_FDCWD, os.fsencode(second), ctypes.c_uint(_RENAME_EXCHANGE)) == 0:
        return True
    code = ctypes.get_errno()
    if code in (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.EXDEV):
        return False
    raise OSError(code, os.strerror(code), str(second))


def preallocate(fd: int, num_bytes: int) -> None:
    """Set the size of an empty file and, if possible, reserve its disk blocks so that writing it is faster."""
    # Avoid os.posix_fallocate: where blocks cannot be reserved, it falls back to slowly writing the whole file.
    if (fallocate := _libc_function("fallocate")) is not None and num_bytes:
        if fallocate(fd, 0, ctypes.c_int64(0), ctypes.c_int64(num_bytes)) == 0:
            return
        if (code := ctypes.get_errno()) in NO_SPACE_ERRNOS:
            raise OSError(code, os.strerror(code))
    os.ftruncate(fd, num_bytes)


def open_direct(path: Path) -> int | None:
    """Open a file for writes that bypass the page cache. Return None if the OS or the file system cannot."""
    try:
        return os.open(path, os.O_WRONLY | os.O_DIRECT | os.O_CLOEXEC)
    except (OSError, AttributeError):
        return None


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
    if (mallopt := _libc_function("mallopt")) is None:
        return False
    # If malloc gets a block through mmap, freeing the block returns it to the OS. So let malloc use mmap only for
    # huge blocks. If glibc rejects the threshold (above 32 MiB before version 2.35), stop malloc from using mmap.
    avoids_mmap = mallopt(_M_MMAP_THRESHOLD, max_block_bytes) or mallopt(_M_MMAP_MAX, 0)
    # A trim threshold of -1 stops the heap from shrinking.
    return bool(avoids_mmap and mallopt(_M_TRIM_THRESHOLD, -1) and mallopt(_M_ARENA_MAX, 1))


def request_huge_pages(address: int, num_bytes: int) -> None:
    """Ask Linux to use huge (2 MiB) pages for a buffer. Only pages that lie entirely within the buffer are affected.

    Call this before the first write to the buffer. The first write to each page causes a page fault, and with ordinary
    4 KiB pages these faults take longer than computing the buffer's contents.
    """
    first = -(-address // _HUGE_PAGE_BYTES) * _HUGE_PAGE_BYTES
    size = (address + num_bytes) // _HUGE_PAGE_BYTES * _HUGE_PAGE_BYTES - first
    if size > 0 and (madvise := _libc_function("madvise")) is not None:
        madvise(ctypes.c_void_p(first), ctypes.c_size_t(size), _MADV_HUGEPAGE)


def peak_rss_bytes() -> int:
    """Return the peak resident memory of this process."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024  # macOS reports bytes, other systems KiB.


def available_memory_bytes(root: Path = Path("/")) -> int:
    """Return how much more memory can be allocated, within the container's limit if there is one.

    On a system without `/proc`, return the machine's total memory. Tests pass a `root` folder with fake `proc` and
    `sys` subfolders.
    """
    limits = []
    try:
        lines = (root / "proc/meminfo").read_text().splitlines()
        limits += [int(line.split()[1]) * 1024 for line in lines if line.startswith("MemAvailable:")]
    except OSError:
        limits.append(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"))
    try:
        cgroup = root / "sys/fs/cgroup"
        limits.append(int((cgroup / "memory.max").read_text()) - int((cgroup / "memory.current").read_text()))
        # `memory.current` includes cached files, which the kernel drops when it needs the memory.
        counters = dict(line.split() for line in (cgroup / "memory.stat").read_text().splitlines())
        limits[-1] += sum(int(counters.get(name, 0)) for name in ("active_file", "inactive_file"))
    except (OSError, ValueError):  # There is no cgroup, or its limit is "max".
        pass
    return max(0, min(limits, default=0))
