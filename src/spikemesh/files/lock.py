"""One process for one folder, also where other machines reach it."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path

from spikemesh.errors import StoreBusy, StoreError
from spikemesh.files.os_errors import os_errors

WITHOUT_LOCKS = frozenset((errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP))

LOCAL_LOCKS = {
    "nfs": frozenset(("nolock", "local_lock=flock", "local_lock=all")),
    "nfs4": frozenset(("nolock", "local_lock=flock", "local_lock=all")),
    "cifs": frozenset(("nobrl",)),
    "smb3": frozenset(("nobrl",)),
}
"""Network disks by type, with the mount options under which flock stays on this machine; else the server has the lock:
flock(2), nfs(5), mount.cifs(8)."""

UNKNOWN_LOCKS = frozenset(("9p", "afs", "fuse.gcsfuse", "fuse.rclone", "fuse.s3fs", "fuse.sshfs", "vboxsf", "virtiofs"))
"""Disks that other machines may reach, and of whose locks these need not know."""


@contextlib.contextmanager
def folder_lock(folder: Path) -> Iterator[None]:
    """Hold `<folder>/lock` against every other opener, in this process or another; `StoreBusy` if one holds it.

    The kernel lets go of it when the process ends, however it ends: there are no stale locks. On a network disk it
    holds against other machines too, unless `unseen_locks` says otherwise.
    """
    path = folder / "lock"
    with os_errors("locking", path):
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        with os_errors("locking", path):
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                if error.errno in WITHOUT_LOCKS:
                    raise StoreError(
                        f"{folder} lies where files cannot be locked ({error.strerror}), so two nodes could use it at "
                        "once. Choose a folder on a local disk."
                    ) from error
                if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
                    raise
                raise StoreBusy(
                    f"Another spikemesh process is using {folder}. Wait for it or stop it, or choose another folder."
                ) from error
        yield
    finally:
        os.close(fd)


def is_locked(folder: Path) -> bool:
    """Whether a process holds `folder` by `folder_lock`. Nothing is written."""
    try:
        return not _can_lock(folder / "lock", fcntl.LOCK_SH)
    except OSError:  # there is none
        return False


@contextlib.contextmanager
def held(unfinished: Path) -> Iterator[None]:
    """Whoever writes an unfinished file or folder for long holds it, so that nobody takes it for abandoned."""
    fd = os.open(unfinished, os.O_RDONLY | os.O_CLOEXEC)
    try:
        with contextlib.suppress(OSError):  # where nothing can be locked, nothing is free either
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(fd)


def is_free(unfinished: Path) -> bool:
    """Whether nobody holds it, for certain."""
    try:
        return _can_lock(unfinished, fcntl.LOCK_EX)
    except OSError:
        return False


def _can_lock(path: Path, how: int) -> bool:
    """`OSError` if it cannot be opened."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        fcntl.flock(fd, how | fcntl.LOCK_NB)
    except OSError:
        return False
    finally:
        os.close(fd)
    return True


def unseen_locks(folder: Path) -> str | None:
    """The type of the file system that `folder` lies on, if other machines may reach it and not see its locks."""
    device = folder.stat().st_dev
    with contextlib.suppress(OSError):  # only Linux tells
        return shared_without_locks(Path("/proc/self/mountinfo").read_text(), os.major(device), os.minor(device))
    return None


def shared_without_locks(mounts: str, major: int, minor: int) -> str | None:
    """The same for a device, from the lines of Linux's mountinfo."""
    for line in mounts.splitlines():
        place, _, system = line.partition(" - ")
        if place.split()[2] == f"{major}:{minor}":
            kind, _, options = system.split(" ")[:3]
            is_local = LOCAL_LOCKS.get(kind, frozenset()) & set(options.split(","))
            return kind if is_local or kind in UNKNOWN_LOCKS else None
    return None
