"""Advisory file locks that keep two processes from using the same folder, also on network file systems.

A node holds `folder_lock` while it runs, and other commands test that with `is_locked`. `mark_in_use` and `is_unused`
tell a temporary file that is being written from one that a crash left. `find_unsafe_filesystem` detects the file
systems on which other machines may not see these locks.

`lock_file` is `flock` without waiting: if the lock is taken, it raises `BlockingIOError` at once. Locks are exclusive
unless they say `shared`. The only way to test a lock is to take it for a moment.
"""

from __future__ import annotations

import contextlib
import errno
import os
import time
from collections.abc import Iterator
from pathlib import Path

from spikemesh.errors import StoreBusy, StoreError
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system import lock_file, read_proc, unlock_file

LOCK_TAKEN = frozenset((errno.EWOULDBLOCK, errno.EACCES))
LOCKING_UNSUPPORTED = frozenset((errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP))

PROBE_WAITS_S = (0.001, 0.01, 0.05)
"""The pauses between attempts to lock a folder, in case the holder is only a *probe* by `is_locked`."""

LOCAL_LOCK_OPTIONS = {
    "nfs": frozenset(("nolock", "local_lock=flock", "local_lock=all")),
    "nfs4": frozenset(("nolock", "local_lock=flock", "local_lock=all")),
    "cifs": frozenset(("nobrl",)),
    "smb3": frozenset(("nobrl",)),
}
"""For each network file system, the mount options that hide `flock` locks from other machines.

Without these options, the file server manages locks, so all machines see them. See flock(2), nfs(5) and mount.cifs(8).
"""

UNRELIABLE_LOCK_FILESYSTEMS = frozenset(
    ("9p", "afs", "fuse.gcsfuse", "fuse.rclone", "fuse.s3fs", "fuse.sshfs", "vboxsf", "virtiofs")
)
"""File systems that can be shared between machines and do not guarantee that locks are shared too."""


@contextlib.contextmanager
def folder_lock(folder: Path) -> Iterator[None]:
    """Hold an exclusive lock on `<folder>/lock`. A second attempt to lock it fails, even within this process.

    The kernel releases the lock when the process ends, so a crash leaves no stale lock. On a network file system, the
    lock also keeps out other machines, except on the file systems that `find_unsafe_filesystem` detects.

    Raises:
        StoreBusy: The folder is already locked.
        StoreError: The file system does not support locks.
    """
    path = folder / "lock"
    with os_errors("locking", path):
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        with os_errors("locking", path):
            try:
                _lock_despite_probes(fd)
            except OSError as error:
                if error.errno in LOCKING_UNSUPPORTED:
                    raise StoreError(
                        f"{folder} is on a file system that does not support locks ({error.strerror}), so two nodes "
                        "could use it at once. Choose a folder on a local disk."
                    ) from error
                if error.errno not in LOCK_TAKEN:
                    raise
                raise StoreBusy(
                    f"Another spikemesh process is using {folder}. Wait for it or stop it, or choose another folder."
                ) from error
        yield
    finally:
        with contextlib.suppress(OSError):
            unlock_file(fd)
        os.close(fd)


def _lock_despite_probes(fd: int) -> None:
    """Lock `fd`, and retry briefly, because `is_locked` in another process holds the lock for a moment."""
    for wait_s in PROBE_WAITS_S:
        with contextlib.suppress(BlockingIOError):
            return lock_file(fd)
        time.sleep(wait_s)
    lock_file(fd)  # The last attempt lets the error through.


def is_locked(folder: Path) -> bool:
    """Return whether any process holds the `folder_lock` of `folder`. Writes nothing."""
    try:
        # A shared lock conflicts with the node's exclusive one, but not with another probe at the same moment.
        return not _can_lock(folder / "lock", shared=True)
    except OSError:  # There is no lock file, or the file system has no locks. No node can be running in either case.
        return False


@contextlib.contextmanager
def mark_in_use(path: Path) -> Iterator[None]:
    """Lock a temporary file or folder during a long write, so that it is not removed as abandoned."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        # Errors are ignored. If the file system has no locks, `is_unused` fails too, so nothing is removed. Nor should
        # the lock be taken: `path` is new and has a random name, and the cleanup probes only old files.
        with contextlib.suppress(OSError):
            lock_file(fd)
        yield
    finally:
        os.close(fd)


def is_unused(path: Path) -> bool:
    """Return True only if it is certain that no process has marked `path` as in use."""
    try:
        return _can_lock(path, shared=False)  # The same kind of lock as in `mark_in_use`, so it fails where that does.
    except OSError:
        return False


def _can_lock(path: Path, *, shared: bool) -> bool:
    """Return whether `path` can be locked right now. Raises `OSError` if it cannot be opened, or has no locks."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)  # Without O_NONBLOCK, a named pipe would hang this.
    try:
        lock_file(fd, shared=shared)
    except OSError as error:
        if error.errno not in LOCK_TAKEN:
            raise
        return False
    finally:
        os.close(fd)
    return True


def find_unsafe_filesystem(folder: Path) -> str | None:
    """Return the name of the folder's file system type if other machines may not see its locks, else None."""
    device = folder.stat().st_dev
    return parse_unsafe_filesystem(read_proc("self/mountinfo"), os.major(device), os.minor(device))


def parse_unsafe_filesystem(mounts: str, major: int, minor: int) -> str | None:
    """Return the file system type of a device if its locks may be invisible to other machines, else None.

    `mounts` is the text of `/proc/self/mountinfo`, and `major` and `minor` are the device's numbers.
    """
    for line in mounts.splitlines():
        # A line is "id parent major:minor ... - type source options".
        mount, _, filesystem = line.partition(" - ")
        if mount.split()[2] == f"{major}:{minor}":
            kind, _, options = filesystem.split(" ")[:3]
            is_local = LOCAL_LOCK_OPTIONS.get(kind, frozenset()) & set(options.split(","))
            return kind if is_local or kind in UNRELIABLE_LOCK_FILESYSTEMS else None
    return None
