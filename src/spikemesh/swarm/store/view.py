"""Read a node's SQLite database without disturbing the node, which may be running and writing to it.

Commands such as `export` get the current records and manifest this way, through `run/merged_weights.py`. A running node
locks its database exclusively, so the file cannot simply be opened a second time. There are three cases:

- The node runs in this process. We borrow its connection, and do not touch the file. Closing any descriptor of a file
  drops all of a process's POSIX locks on that file, so opening and closing it here would unlock the node's database.
- There is no write-ahead log (WAL), so the node has stopped cleanly. We read the file in place.
- There is a WAL, so the node runs in another process or was killed. We read a temporary copy of both files.

SQLite commits by appending the changed database pages to the WAL, one *frame* per page, and later writes those pages
into the main file. A copy of the main file can therefore mix old and new pages. But we copy the WAL second, so it holds
every page that changed during the first copy, and SQLite prefers a page in the WAL to the one in the main file. SQLite
also ignores an unfinished commit at the end of the WAL, so the two copies together show exactly one commit.

This fails only if SQLite starts the WAL over meanwhile, and overwrites its frames. SQLite first writes a new *salt* (a
number that changes with each restart) into the WAL's header, so we notice, and raise `StoreBusy` for a retry.
"""

from __future__ import annotations

import contextlib
import shutil
import sqlite3
import tempfile
import urllib.parse
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from spikemesh.errors import StoreBusy, StoreCorrupt, StoreError
from spikemesh.swarm.store.database import FILE_NAME, OPEN_DATABASES, check_format, read_records, read_value
from spikemesh.utils.files.os_errors import os_errors, sqlite_errors
from spikemesh.utils.system.files import open_reader, read_at
from spikemesh.utils.system.folders import get_temp_folder
from spikemesh.utils.units import quote_path

# Sizes and fields of the WAL's header and of a frame's header. A frame is its header followed by one page.
# See "The Write-Ahead Log" in https://www.sqlite.org/fileformat2.html.
WAL_HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
WAL_PAGE_SIZE = slice(8, 12)
WAL_SALT = slice(16, 24)
FRAME_SALT = slice(8, 16)

LOCK_BYTES = slice(1 << 30, (1 << 30) + 512)
"""The range of the main file that SQLite locks. It holds no data, and Windows refuses to read it."""
COPY_BYTES = 1 << 20


class StoreView:
    """The database as of one commit. Create it with `open_store_view`.

    `records` returns the encoded records in order of arrival, and `get_value` the bytes stored under a key, or None.
    """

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
        # The node runs in this process, and its other threads wait for the database until the `with` block ends.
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
    """Open a database that was closed cleanly. With `immutable`, SQLite takes no lock and creates no file.

    Nothing then keeps a node from starting and writing meanwhile, so a new modification time raises `StoreBusy`.
    """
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
        with os_errors(f"copying {path} to TMPDIR,", scratch):
            temp_folder = stack.enter_context(tempfile.TemporaryDirectory(dir=scratch, ignore_cleanup_errors=True))
            copy = Path(temp_folder, FILE_NAME)
            _copy_database(path, copy)
            connection = stack.enter_context(contextlib.closing(_connect(copy, "mode=ro")))
            # A first read makes SQLite open both files. Deleting them right away, which Windows refuses, means that a
            # reader that is killed later leaves nothing behind.
            connection.execute("BEGIN")
            connection.execute("PRAGMA user_version").fetchone()
            shutil.rmtree(temp_folder, ignore_errors=True)
        yield connection


def _copy_database(path: Path, copy: Path) -> None:
    """Copy the main file, and then the WAL. Raise `StoreBusy` if the WAL was started over or deleted meanwhile."""
    header = _read_wal_header(path)
    _copy_main_file(path, copy)
    with contextlib.suppress(FileNotFoundError), open_reader(_wal_path(path)) as wal, _wal_path(copy).open("wb") as out:
        out.writelines(_iter_current_wal(wal))
    if header is None or _read_wal_header(path) != header:
        raise _changed_error(path)


def _copy_main_file(path: Path, copy: Path) -> None:
    with open_reader(path) as file, copy.open("wb") as out:
        offset = 0
        while piece := read_at(file.fileno(), offset, COPY_BYTES):
            out.write(piece)
            offset += len(piece)
            if offset == LOCK_BYTES.start:
                offset = out.seek(LOCK_BYTES.stop)


def _iter_current_wal(wal: BinaryIO) -> Iterator[bytes]:
    """Yield the WAL's header, and the frames that have the header's salt.

    SQLite does not truncate the WAL when it starts over, so older frames with another salt may follow. SQLite would
    ignore them, and they can be as large as the whole database, so they are not copied.
    """
    header = wal.read(WAL_HEADER_BYTES)
    yield header
    page_bytes = int.from_bytes(header[WAL_PAGE_SIZE], "big")
    frame_bytes = FRAME_HEADER_BYTES + min(page_bytes, 1 << 16)  # A damaged header could exceed SQLite's 64 KiB.
    while frame := wal.read(frame_bytes):
        if frame[FRAME_SALT] != header[WAL_SALT]:
            return
        yield frame


def _read_wal_header(path: Path) -> bytes | None:
    """Return the header of a database's WAL, or None if there is no WAL."""
    wal_path = _wal_path(path)
    with os_errors("reading", wal_path), contextlib.suppress(FileNotFoundError), open_reader(wal_path) as wal:
        return wal.read(WAL_HEADER_BYTES)
    return None


def _wal_path(path: Path) -> Path:
    return path.with_name(path.name + "-wal")


def _connect(path: Path, option: str) -> sqlite3.Connection:
    # `Path.as_uri` would turn the server of a Windows share into a host, which SQLite rejects.
    quoted_path = urllib.parse.quote(bytes(path), safe="")
    connection = sqlite3.connect(f"file:{quoted_path}?{option}", uri=True, isolation_level=None)
    connection.text_factory = bytes  # Damage can turn a BLOB into TEXT that is not valid UTF-8.
    return connection


def _changed_error(path: Path) -> StoreBusy:
    return StoreBusy(f"{path} kept changing while it was being read. Try again, or stop its node first.")
