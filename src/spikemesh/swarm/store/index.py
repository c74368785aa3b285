"""An SQLite file that says where in the history a record is.

For each arriving update, a node must know whether the history has it already, and a long history does not fit in
memory. The history is stored as pages of 256 records. The table `entry` maps a *key*, which is derived from a
record's id or from its delta's hash, to the page (named by the start of its hash) and the record's offset on that page.
The table `page` lists the pages that have been indexed.

`codec.pages.PageIndex` fills and searches this file, and can rebuild it from the pages. The file is therefore
not verified at startup, and a power failure may undo its last writes.
"""

from __future__ import annotations

import contextlib
import sqlite3
import threading
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from spikemesh.utils.files.os_errors import corruption_error, os_errors, sqlite_errors
from spikemesh.utils.system.files import remove_file

FILE_NAME = "history.sqlite"

SCHEMA = """
CREATE TABLE IF NOT EXISTS page (page BLOB PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS entry (key BLOB, page BLOB, offset INTEGER, PRIMARY KEY (key, page, offset)) WITHOUT ROWID;
"""


class DiskKeyTable:
    """A thread-safe `KeyTable` on disk. The file is created at the first use, which comes with the first full page."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._connection: sqlite3.Connection | None = None

    def add(self, locations: Iterable[tuple[bytes, tuple[bytes, int]]], pages: Sequence[bytes]) -> None:
        """Add `(key, (page, offset))` entries and mark `pages` as indexed, in one transaction."""
        rows = sorted((key, page, offset) for key, (page, offset) in locations)
        with self._connect("writing") as connection, connection:
            connection.executemany("INSERT OR IGNORE INTO entry VALUES (?, ?, ?)", rows)
            connection.executemany("INSERT OR IGNORE INTO page VALUES (?)", ((page,) for page in pages))

    def has_page(self, page: bytes) -> bool:
        with self._connect("reading") as connection:
            return connection.execute("SELECT 1 FROM page WHERE page = ?", (page,)).fetchone() is not None

    def find(self, key: bytes) -> Sequence[tuple[bytes, int]]:
        with self._connect("reading") as connection:
            rows = connection.execute("SELECT page, offset FROM entry WHERE key = ?", (key,)).fetchall()
        if not all(isinstance(offset, int) for _, offset in rows):
            raise corruption_error(self._path, "a row has the wrong type")
        return rows

    def clear(self) -> None:
        with self._lock, os_errors("deleting", self._path):
            self._disconnect()
            for path in (self._path.with_name(f"{self._path.name}-wal"), self._path):
                remove_file(path, missing_ok=True)

    def close(self) -> None:
        with self._lock:
            self._disconnect()

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    @contextlib.contextmanager
    def _connect(self, action: str) -> Iterator[sqlite3.Connection]:
        with self._lock, sqlite_errors(action, self._path):
            try:
                if self._connection is None:
                    self._connection = sqlite3.connect(self._path, check_same_thread=False, timeout=0)
                    _prepare(self._connection)
                yield self._connection
            except sqlite3.OperationalError as error:
                # A damaged header or schema looks like a mistake in the query, or like a file of a newer SQLite.
                if error.sqlite_errorcode in (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_READONLY):
                    raise corruption_error(self._path, str(error)) from error
                raise


def _prepare(connection: sqlite3.Connection) -> None:
    connection.text_factory = bytes  # Damage can turn a BLOB into TEXT that is not valid UTF-8.
    connection.execute("PRAGMA locking_mode = EXCLUSIVE")  # With this, WAL mode needs no shared-memory file.
    connection.execute("PRAGMA journal_mode = WAL")
    connection.execute("PRAGMA synchronous = NORMAL")  # A power failure may lose the last pages, but only whole ones.
    # Random keys change most pages of a small index. By default, the log would keep 4 MB of their earlier versions.
    connection.execute("PRAGMA wal_autocheckpoint = 64")
    connection.executescript(SCHEMA)
