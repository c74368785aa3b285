"""File operations that behave as on Linux on every system. They raise `OSError`.

On Windows, a file that is open or mapped can be renamed or deleted only if it was opened here. It cannot be replaced
at all, so `rename` waits for its readers. A folder can be renamed only while no file in it is open.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import io
import os
import sys
from collections.abc import Iterator
from pathlib import Path

from spikemesh.utils.system.linux import find_libc_function, read_proc

if sys.platform == "win32":
    from spikemesh.utils.system import windows
else:
    import fcntl

TEMP_SUFFIX = ".unfinished"
"""Suffix of a file that is still being written or deleted. It identifies leftovers after a crash."""

NO_SPACE_ERRNOS = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EFBIG))

NO_FOLLOW: int = getattr(os, "O_NOFOLLOW", 0)
"""A flag of `open_file` that refuses a symbolic link. On Windows, where creating one is a privilege, it is ignored."""

NO_WAIT: int = getattr(os, "O_NONBLOCK", 0)
"""A flag of `open_file` without which opening a named pipe would hang."""

_MAX_CALL_BYTES = 1 << 30  # macOS refuses to read or write 2 GiB at once.

# Constants from <fcntl.h> and <stdio.h> on Linux.
_AT_FDCWD = -100
_RENAME_EXCHANGE = 2


def temp_path(path: Path) -> Path:
    """Return a unique temporary path next to `path`."""
    return path.with_name(f"{path.name}.{os.urandom(4).hex()}{TEMP_SUFFIX}")


def open_file(path: Path, flags: int, *, private: bool = False) -> int:
    """Open a file in binary mode, and return its descriptor.

    Args:
        path: The file.
        flags: Any of `O_RDONLY`, `O_WRONLY`, `O_RDWR`, `O_CREAT` and `O_EXCL` in `os`, and `NO_FOLLOW` and `NO_WAIT`.
        private: If the file is created, let only its owner read it.
    """
    if sys.platform == "win32":
        return windows.open_file(path, flags, private=private)
    return os.open(path, flags, 0o600 if private else 0o644)


def open_reader(path: Path) -> io.BufferedReader:
    """Open a file for reading that another thread or process may rename, replace or delete meanwhile."""
    if sys.platform == "win32":
        return open(path, "rb", opener=lambda *_: open_file(path, os.O_RDONLY))
    return path.open("rb")


def read_file(path: Path) -> bytes:
    """Return the contents of a file that another thread or process may rename, replace or delete meanwhile."""
    with open_reader(path) as file:
        return file.read()


def open_direct(path: Path) -> int | None:
    """Open a file for writes that bypass the page cache. Return None if the OS or the file system cannot."""
    if hasattr(os, "O_DIRECT"):
        with contextlib.suppress(OSError):
            return os.open(path, os.O_WRONLY | os.O_DIRECT)
    return None


def read_at(fd: int, offset: int, length: int) -> bytes:
    """Read up to `length` bytes at `offset`. Threads may share `fd` in this and the next two functions."""
    if sys.platform == "win32":
        with windows.seek_exclusively(fd, offset):
            return os.read(fd, length)
    return os.pread(fd, length, offset)


def read_into(fd: int, offset: int, out: memoryview) -> int:
    """Read bytes at `offset` into the start of `out`, and return how many. Only the file's end gives 0."""
    if sys.platform == "win32":
        with windows.seek_exclusively(fd, offset):
            return io.FileIO(fd, closefd=False).readinto(out) or 0
    return os.preadv(fd, [out[:_MAX_CALL_BYTES]], offset)


def write_at(fd: int, offset: int, data: bytes | memoryview) -> None:
    """Write all of `data` at `offset`."""
    rest = memoryview(data).cast("B") if len(data) else memoryview(b"")
    while rest:
        if sys.platform == "win32":
            with windows.seek_exclusively(fd, offset):
                num_written = os.write(fd, rest)
        else:
            num_written = os.pwrite(fd, rest[:_MAX_CALL_BYTES], offset)
        rest = rest[num_written:]
        offset += num_written


def set_size(fd: int, num_bytes: int) -> None:
    """Extend a file with zeros, without writing them."""
    if sys.platform == "win32":
        windows.set_size(fd, num_bytes)
    else:
        os.ftruncate(fd, num_bytes)


def make_sparse(fd: int) -> None:
    """Let the ranges of a new file that are never written take no space or time. Only Windows has to be told."""
    if sys.platform == "win32":
        windows.make_sparse(fd)


def preallocate(fd: int, num_bytes: int) -> None:
    """Set the size of an empty file and, if possible, reserve its disk blocks so that writing it is faster."""
    # Avoid os.posix_fallocate: where blocks cannot be reserved, it falls back to slowly writing the whole file.
    fallocate = find_libc_function("fallocate")
    if fallocate is not None and num_bytes:
        if fallocate(fd, 0, ctypes.c_int64(0), ctypes.c_int64(num_bytes)) == 0:
            return
        code = ctypes.get_errno()
        if code in NO_SPACE_ERRNOS:
            raise OSError(code, os.strerror(code))
    set_size(fd, num_bytes)


def sync_file(fd: int) -> None:
    """Flush an open file to disk, so that it survives a power failure."""
    if sys.platform == "darwin":
        # There, `fsync` leaves the data in the drive's own cache. Network file systems offer only `fsync`.
        with contextlib.suppress(OSError):
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
            return
    os.fsync(fd)


def sync_path(path: Path) -> None:
    """Flush a file's contents, or a folder's entries, to disk."""
    if sys.platform == "win32":
        windows.sync_path(path)
        return
    fd = os.open(path, os.O_RDONLY)
    try:
        sync_file(fd)
    finally:
        os.close(fd)


def evict_from_cache(fd: int) -> None:
    """Flush a file to disk, and let the OS reuse its cache. Getting new memory costs more than filling it."""
    os.fsync(fd)
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # It is only a hint.
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def rename(source: Path, target: Path) -> None:
    """Atomically rename a file or folder. A file at `target` is replaced."""
    if sys.platform == "win32":
        windows.retry_while_in_use(lambda: source.replace(target))
    else:
        source.replace(target)


def try_rename(source: Path, target: Path) -> bool:
    """Do what `rename` does, but return False at once if Windows refuses because a file is open or mapped."""
    try:
        source.replace(target)
    except OSError as error:
        if not may_be_in_use(error):
            raise
        return False
    return True


def swap_paths(first: Path, second: Path) -> bool:
    """Atomically swap the names of two files or folders. Return False if the OS or the file system cannot."""
    renameat2 = find_libc_function("renameat2")
    if renameat2 is None:
        return False
    if renameat2(_AT_FDCWD, os.fsencode(first), _AT_FDCWD, os.fsencode(second), ctypes.c_uint(_RENAME_EXCHANGE)) == 0:
        return True
    code = ctypes.get_errno()
    if code in (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP, errno.EXDEV):
        return False
    raise OSError(code, os.strerror(code), str(second))


def remove_file(path: Path, *, missing_ok: bool = False) -> None:
    """Delete a file. Open descriptors and memory maps stay readable, and the space is freed when they close."""
    try:
        if sys.platform == "win32":
            windows.remove_file(path, temp_path(path))
        else:
            path.unlink()
    except FileNotFoundError:
        if not missing_ok:
            raise


@contextlib.contextmanager
def limit_waiting(wait_s: float) -> Iterator[None]:
    """Let each call in the block wait at most this long for a file that is open elsewhere, which only Windows does."""
    with contextlib.ExitStack() as stack:
        if sys.platform == "win32":
            stack.callback(windows.RETRY_S.reset, windows.RETRY_S.set(wait_s))
        yield


def may_be_in_use(error: OSError) -> bool:
    """Return whether the cause of `error` may be that another program has the file open."""
    return sys.platform == "win32" and error.winerror in windows.IN_USE_ERRORS


def is_bad_sector(error: OSError) -> bool:
    """Return whether opening a file with `open_reader`, or reading it, has failed because the disk is damaged."""
    if sys.platform == "win32" and error.errno == errno.EACCES:
        return error.winerror is None  # The C library's name for a failed read. A failed open has a `winerror`.
    return error.errno == errno.EIO


def try_lock(fd: int, *, shared: bool = False) -> bool:
    """Lock an open file until it is closed or unlocked. If the lock is taken, return False at once."""
    if sys.platform == "win32":
        return windows.try_lock(fd, shared=shared)
    else:
        try:
            fcntl.flock(fd, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except OSError as error:
            if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
                raise
            return False
        return True


def unlock(fd: int) -> None:
    """Release a lock. Closing the file would not if a forked process has inherited it, and may be slow on Windows."""
    if sys.platform == "win32":
        windows.unlock(fd)
    else:
        fcntl.flock(fd, fcntl.LOCK_UN)


def get_max_path_chars() -> int | None:
    """Return how long an absolute path may be, or None if the limit is too high to matter."""
    if sys.platform == "win32" and not windows.are_long_paths_enabled():
        return 259
    return None


def find_mount(folder: Path) -> tuple[str, list[str]]:
    """Return the type of a folder's file system and its mount options. Outside Linux, both are empty."""
    if sys.platform == "linux":
        device = folder.stat().st_dev
        for line in read_proc("self/mountinfo").splitlines():
            # A line is "id parent major:minor ... - type source options".
            mount, _, filesystem = line.partition(" - ")
            if mount.split()[2] == f"{os.major(device)}:{os.minor(device)}":
                kind, _, options = filesystem.split(" ")[:3]
                return kind, options.split(",")
    return "", []
