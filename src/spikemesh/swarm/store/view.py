"""Read a store without locking or changing it, even while a node in another process writes to it.

A running node locks its database exclusively, so SQLite cannot open that file for a second process. The reader instead
opens a private copy of the database and its write-ahead log (WAL). `docs/design/store.md` explains why the copy is
consistent.
"""

from __future__ import annotations

import contextlib
import shutil
import sqlite3
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from spikemesh.errors import StoreBusy, StoreCorrupt, StoreError
from spikemesh.swarm.store.database import FILE_NAME, OPEN_DATABASES, check_format, read_records, read_value
from spikemesh.utils.files.os_errors import os_errors, sqlite_errors
from spikemesh.utils.files.scratch import get_temp_folder
from spikemesh.utils.units import quote_path

# See "The Write-Ahead Log" in https://www.sqlite.org/fileformat2.html.
WAL_HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
WAL_PAGE_SIZE = slice(8, 12)
WAL_SALT = slice(16, 24)
FRAME_SALT = slice(8, 16)


class StoreView:
    """The database as of one commit. Create it with `open_store_view`. See `Store` for the methods."""

    def __init__(self, path: Path, connection: sqlite3.Connection) -> None:
        self.path = path
        self._connection = connection
        check_format(path, connection)

    def records(self) -> list[bytes]:
        return read_records(self.path, self._connection)

    def get_value(self, key: str) -> bytes | None:
        return read_value(self.path, self._connection, key)


@contextlib.contextmanager
def open_store_view(folder: Path) -> Iterator[StoreView]:
    """Open the database in `folder` for reading, for the duration of a `with` block.

    Raises:
        StoreBusy: If a concurrent write made the view inconsistent. Discard what was read and try again.
        StoreError: If the database is missing, unreadable or damaged, or if there is no space for the copy.
    """
    path = folder.resolve() / FILE_NAME
    if not path.is_file():
        raise StoreCorrupt(f"{path} is missing.", hint=f"Rebuild it with `spikemesh join {quote_path(folder)}`.")
    database = OPEN_DATABASES.get(path)
    if database is not None:
        # Closing any descriptor of a file drops all of this process's POSIX locks on it, including the node's.
        opened = database.reading("reading")
    elif _read_wal_header(path) is None:
        opened = _open_in_place(path)
    else:
        opened = _open_copy(path)
    with sqlite_errors("reading", path):
        try:
            with opened as connection:
                yield StoreView(path, connection)
        except sqlite3.OperationalError as error:  # `sqlite_errors` would diagnose this by writing to the folder.
            raise StoreError(f"Cannot read {path} ({error}). Check its permissions and the disk.") from error


@contextlib.contextmanager
def _open_in_place(path: Path) -> Iterator[sqlite3.Connection]:
    """Open a database that was closed cleanly. With `immutable`, SQLite takes no lock and creates no file."""
    modified_ns = path.stat().st_mtime_ns
    try:
        with contextlib.closing(_connect(path, "immutable=1")) as connection:
            yield connection
    finally:
        if path.stat().st_mtime_ns != modified_ns:
            raise _changed_error(path)


@contextlib.contextmanager
def _open_copy(path: Path) -> Iterator[sqlite3.Connection]:
    """Open a temporary copy of a database that is in use, or whose node was killed."""
    scratch = get_temp_folder()
    with contextlib.ExitStack() as stack:
        with os_errors(f"copying {path} to TMPDIR,", scratch), tempfile.TemporaryDirectory(dir=scratch) as temp_folder:
            copy = Path(temp_folder, FILE_NAME)
            _copy_database(path, copy)
            connection = stack.enter_context(contextlib.closing(_connect(copy, "mode=ro")))
            # This opens all files, so they can be unlinked now. A reader that is killed later leaves nothing behind.
            connection.execute("BEGIN")
            connection.execute("PRAGMA user_version").fetchone()
        yield connection


def _copy_database(path: Path, copy: Path) -> None:
    """Copy the database, and then the WAL, which contains every page that may have changed during the first copy."""
    header = _read_wal_header(path)
    shutil.copyfile(path, copy)
    with contextlib.suppress(FileNotFoundError), _wal_path(path).open("rb") as wal, _wal_path(copy).open("wb") as out:
        out.writelines(_iter_current_wal(wal))
    if header is None or _read_wal_header(path) != header:  # SQLite changes the header before it reuses the WAL.
        raise _changed_error(path)


def _iter_current_wal(wal: BinaryIO) -> Iterator[bytes]:
    """Yield the header and the frames that belong to it. Leftover frames can be as large as the whole database."""
    header = wal.read(WAL_HEADER_BYTES)
    yield header
    page_bytes = int.from_bytes(header[WAL_PAGE_SIZE], "big")
    frame_bytes = FRAME_HEADER_BYTES + min(page_bytes, 1 << 16)
    while frame := wal.read(frame_bytes):
        if frame[FRAME_SALT] != header[WAL_SALT]:
            return
        yield frame


def _read_wal_header(path: Path) -> bytes | None:
    """Return the header of a database's WAL, or None if there is no WAL."""
    wal_path = _wal_path(path)
    with os_errors("reading", wal_path), contextlib.suppress(FileNotFoundError), wal_path.open("rb") as wal:
        return wal.read(WAL_HEADER_BYTES)
    return None


def _wal_path(path: Path) -> Path:
    return path.with_name(path.name + "-wal")


def _connect(path: Path, option: str) -> sqlite3.Connection:
    connection = sqlite3.connect(f"{path.absolute().as_uri()}?{option}", uri=True, isolation_level=None)
    connection.text_factory = bytes  # Damage can turn a BLOB into TEXT that is not valid UTF-8.
    return connection


def _changed_error(path: Path) -> StoreBusy:
    return StoreBusy(f"{path} kept changing while it was being read. Try again, or stop its node first.")
