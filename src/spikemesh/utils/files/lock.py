"""Advisory file locks that keep two processes from using the same folder, also on network file systems.

A node holds `folder_lock` while it runs, and other commands test that with `is_locked`. `mark_in_use` and `is_unused`
tell a temporary file that is being written from one that a crash left. `find_unsafe_filesystem` detects the file
systems on which other machines may not see these locks. There, a node's lock also names its machine.

Locks are exclusive unless they say `shared`. The only way to test a lock is to take it for a moment.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path

from spikemesh.errors import StoreBusy, StoreError
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import (
    NO_WAIT,
    TEMP_SUFFIX,
    find_mount,
    open_file,
    remove_file,
    set_size,
    sync_file,
    try_lock,
    unlock,
)

LOCKING_UNSUPPORTED = frozenset((errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP))

PROBE_WAITS_S = (0.001, 0.01, 0.05)
"""The pauses between attempts to lock a folder, in case the holder is only a *probe* by `is_locked`."""

MAX_HOST_BYTES = 256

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
def folder_lock(folder: Path, *, names_host: bool = False) -> Iterator[None]:
    """Hold an exclusive lock on `<folder>/lock`. A second attempt to lock it fails, even within this process.

    The kernel releases the lock when the process ends, so a crash leaves no stale lock. On a network file system, the
    lock also keeps out other machines, except on the file systems that `find_unsafe_filesystem` detects.

    Args:
        names_host: Keep other machines out there too, by writing this one's name into the file. After a crash, that
            lasts until this machine uses the folder again, or the user deletes the file.

    Raises:
        StoreBusy: The folder is already locked.
        StoreError: The file system does not support locks.
    """
    path = folder / "lock"
    with os_errors("locking", path):
        fd = open_file(path, os.O_RDWR | os.O_CREAT)
    try:
        with os_errors("locking", path):
            try:
                has_lock = _lock_despite_probes(fd)
            except OSError as error:
                if error.errno not in LOCKING_UNSUPPORTED:
                    raise
                raise StoreError(
                    f"{folder} is on a file system that does not support locks ({error.strerror}), so two nodes "
                    "could use it at once. Choose a folder on a local disk."
                ) from error
        if not has_lock:
            raise StoreBusy(
                f"Another spikemesh process is using {folder}. Wait for it or stop it, or choose another folder."
            )
        must_claim = names_host and find_unsafe_filesystem(folder) is not None
        with _claim_for_host(fd, path) if must_claim else contextlib.nullcontext():
            yield
    finally:
        _release(fd)


@contextlib.contextmanager
def _claim_for_host(fd: int, path: Path) -> Iterator[None]:
    """Keep this machine's name in the locked file during the block. Raise `StoreBusy` if it has another name."""
    host = socket.gethostname().encode()
    with os_errors("locking", path):
        holder = os.read(fd, MAX_HOST_BYTES)
        if holder and holder != host:
            raise StoreBusy(
                f"The machine {holder.decode(errors='replace')!r} is using {path.parent}, or has crashed while it did.",
                hint=f"Stop spikemesh there. If it no longer runs, delete {path}.",
            )
        if not holder:
            os.write(fd, host)
            sync_file(fd)
    try:
        yield
    finally:
        with contextlib.suppress(OSError):
            set_size(fd, 0)


def _lock_despite_probes(fd: int) -> bool:
    """Try to lock `fd`, and retry briefly, because `is_locked` in another process holds the lock for a moment."""
    for wait_s in PROBE_WAITS_S:
        if try_lock(fd):
            return True
        time.sleep(wait_s)
    return try_lock(fd)


def _release(fd: int) -> None:
    with contextlib.suppress(OSError):  # It may not be locked.
        unlock(fd)
    os.close(fd)


def is_locked(folder: Path) -> bool:
    """Return whether any process holds the `folder_lock` of `folder`. Writes nothing."""
    try:
        return not _can_lock(folder / "lock")
    except OSError:  # There is no lock file, or the file system has no locks. No node can be running in either case.
        return False


@contextlib.contextmanager
def mark_in_use(path: Path) -> Iterator[None]:
    """Lock a temporary file or folder during a long write, so that it is not removed as abandoned.

    Rename `path` after the block. It then counts as recently changed, which protects it for another minute.
    """
    lock_path = _get_lock_path(path)
    fd = open_file(lock_path, os.O_RDWR | os.O_CREAT)
    try:
        # Errors are ignored. If the file system has no locks, `is_unused` fails too, so nothing is removed. Nor should
        # the lock be taken: `path` is new and has a random name, and the cleanup probes only old files.
        with contextlib.suppress(OSError):
            try_lock(fd)
        yield
    finally:
        with contextlib.suppress(OSError):
            os.utime(path)
        _release(fd)
        if lock_path != path:
            remove_file(lock_path, missing_ok=True)


def is_unused(path: Path) -> bool:
    """Return True only if it is certain that no process has marked `path` as in use."""
    try:
        return _can_lock(_get_lock_path(path))
    except FileNotFoundError:
        return path.is_dir()
    except OSError:
        return False


def _get_lock_path(path: Path) -> Path:
    """Return the file whose lock stands for `path`. Windows cannot lock a folder."""
    return path / TEMP_SUFFIX if path.is_dir() else path


def _can_lock(path: Path) -> bool:
    """Return whether `path` can be locked right now. Raises `OSError` if it cannot be opened, or has no locks."""
    fd = open_file(path, os.O_RDONLY | NO_WAIT)
    try:
        # A shared lock conflicts with the holder's exclusive one, but not with another probe at the same moment.
        return try_lock(fd, shared=True)
    finally:
        _release(fd)


def find_unsafe_filesystem(folder: Path) -> str | None:
    """Return the name of the folder's file system type if other machines may not see its locks, else None."""
    kind, options = find_mount(folder)
    has_local_locks = LOCAL_LOCK_OPTIONS.get(kind, frozenset()) & set(options)
    return kind if has_local_locks or kind in UNRELIABLE_LOCK_FILESYSTEMS else None
