"""Translate `OSError` and `sqlite3.Error` into `StoreError`s that name the file and say what to do."""

from __future__ import annotations

import contextlib
import errno
import os
import sqlite3
import stat
from collections.abc import Iterator
from pathlib import Path

from spikemesh.errors import StateDamaged, StoreBusy, StoreCorrupt, StoreError, StoreFull
from spikemesh.utils.system.files import NO_SPACE_ERRNOS, limit_waiting, may_be_in_use, open_file, sync_file, write_at
from spikemesh.utils.system.paths import explain_bad_name
from spikemesh.utils.units import quote_path

PERMISSION_ERRNOS = frozenset((errno.EROFS, errno.EACCES, errno.EPERM))
BAD_PATH_ERRNOS = frozenset(
    (errno.ENOTDIR, errno.EISDIR, errno.EEXIST, errno.ENOTEMPTY, errno.ELOOP, errno.ENAMETOOLONG)
)
PROBE_BYTES = 64 * 1024
BRIEF_WAIT_S = 0.02


@contextlib.contextmanager
def os_errors(action: str, path: Path) -> Iterator[None]:
    """Re-raise an `OSError` as a `StoreError`. `action` completes the message, for example "reading"."""
    try:
        yield
    except OSError as error:
        raise from_os_error(error, action, path) from error


@contextlib.contextmanager
def sqlite_errors(action: str, path: Path) -> Iterator[None]:
    """Re-raise a `sqlite3.Error` as a `StoreError`. `action` completes the message, for example "reading"."""
    try:
        yield
    except sqlite3.Error as error:
        raise from_sqlite_error(error, action, path) from error
    except UnicodeDecodeError as error:  # SQLite's error message quotes a damaged schema that is not valid UTF-8.
        raise corruption_error(path, "its schema is not text") from error


@contextlib.contextmanager
def skip_if_in_use(wait_s: float = BRIEF_WAIT_S) -> Iterator[None]:
    """Leave the block if another program keeps one of its files open for `wait_s`. That happens only on Windows.

    Use it for a write that is repeated soon anyway, and must neither stall the event loop nor end the node.
    """
    try:
        with limit_waiting(wait_s):
            yield
    except (OSError, StoreError) as error:
        cause = error if isinstance(error, OSError) else error.__cause__
        if not (isinstance(cause, OSError) and may_be_in_use(cause)):
            raise


def check_writable(path: Path) -> None:
    """Raise `StoreError` now if `path` could not be created, because its folder is missing or read-only."""
    with os_errors("writing", path):
        if not stat.S_ISDIR(path.parent.stat().st_mode):
            raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
        if not os.access(path.parent, os.W_OK):
            raise OSError(errno.EACCES, os.strerror(errno.EACCES))


def check_can_make_folder(folder: Path) -> None:
    """Raise `StoreError` now if `folder` is missing and could not be created together with its missing parents."""
    missing = [path for path in (folder, *folder.parents) if not os.path.lexists(path)]
    if missing:
        check_writable(missing[-1])


def from_os_error(error: OSError, action: str, path: Path) -> StoreError:
    """Return the `StoreError` that describes a failed `action` on `path`."""
    reason = error.strerror or str(error)
    if error.errno in NO_SPACE_ERRNOS:
        return StoreFull(
            f"No space left while {action} {path} ({reason}). Free some space, or raise the quota or file size limit, "
            "and run the same command again. No saved data was lost."
        )
    if error.errno in PERMISSION_ERRNOS:
        advice = "Fix the permissions or use another path."
        if may_be_in_use(error):
            advice = "Close any program that has it open, fix the permissions, or use another path."
        return StoreError(f"Permission denied while {action} {path} ({reason}). {advice}")
    if error.errno == errno.ENOENT and not path.parent.exists():
        return StoreError(f"The folder {path.parent} does not exist, so {action} {path} failed. Create the folder.")
    if (name_advice := explain_bad_name(error, path)) is not None:
        return StoreError(f"Invalid path: {action} {path} failed ({reason}). {name_advice}")
    if error.errno in BAD_PATH_ERRNOS:
        return StoreError(f"Invalid path: {action} {path} failed ({reason}). Check what exists at that path.")
    return StoreError(f"I/O error while {action} {path} ({reason}). Check the path and the disk, then try again.")


def from_sqlite_error(error: sqlite3.Error, action: str, path: Path) -> StoreError:
    """Return the `StoreError` that describes a failed `action` on the database at `path`."""
    extended = getattr(error, "sqlite_errorcode", None) or sqlite3.SQLITE_ERROR
    code = extended & 0xFF  # The low byte of an extended result code is its primary code.
    if code == sqlite3.SQLITE_FULL:
        return from_os_error(OSError(errno.ENOSPC, str(error)), action, path)
    if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB) or extended == sqlite3.SQLITE_IOERR_CORRUPTFS:
        return corruption_error(path, str(error))
    if code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
        return StoreBusy(f"Another program has locked {path} ({error}). Close that program and try again.")
    if code in (sqlite3.SQLITE_READONLY, sqlite3.SQLITE_PERM, sqlite3.SQLITE_AUTH):
        return from_os_error(OSError(errno.EACCES, str(error)), action, path)
    if code in (sqlite3.SQLITE_IOERR, sqlite3.SQLITE_CANTOPEN) and (cause := _probe(path)) is not None:
        return from_os_error(cause, action, path)
    return StoreError(f"SQLite failed while {action} {path} ({error}). Check the path and the disk, then try again.")


def corruption_error(path: Path, detail: str) -> StoreCorrupt:
    """Return the error for a damaged database, which is only a cache."""
    return StoreCorrupt(f"{path} is damaged ({detail}).", hint="Stop the node, and delete that file.")


def make_damage_error(folder: Path, path: Path | str) -> StateDamaged:
    """Return the error for a lost file without which the node in `folder` has no complete copy of the run."""
    hint = f"Run `spikemesh join {quote_path(folder)}`, which downloads the run again or else offers a restore point."
    return StateDamaged(f"{path} is missing or damaged.", hint=hint)


def _probe(database: Path) -> OSError | None:
    """Find the cause of an SQLite I/O error by imitating SQLite's write in a scratch file next to the database.

    SQLite has an error code for a full disk, but reports other causes, such as an exceeded quota, only as "I/O error".
    Return the error that the scratch write raises, or None if the write succeeds.
    """
    probe = database.with_name(database.name + ".probe")
    log = database.with_name(database.name + "-wal")
    try:
        # SQLite appends to its write-ahead log. Writing at the same offset also runs into a file size limit.
        offset = log.stat().st_size if log.exists() else 0
        fd = open_file(probe, os.O_WRONLY | os.O_CREAT)
        try:
            write_at(fd, offset, bytes(PROBE_BYTES))
            sync_file(fd)
        finally:
            os.close(fd)
    except OSError as cause:
        return cause
    finally:
        with contextlib.suppress(OSError):
            probe.unlink(missing_ok=True)
    return None
