"""The SQLite database behind `Store`: opening it, transactions, and detecting damage.

The `record` table holds signed updates as bytes (*records*), and the `value` table holds key-value pairs, such as the
current manifest. SQLite does not detect damage inside a value, so each row carries a BLAKE3 hash that is verified when
the row is read. All threads share one connection, guarded by one lock.
"""

from __future__ import annotations

import contextlib
import sqlite3
import threading
from collections.abc import Iterator
from pathlib import Path
from weakref import WeakValueDictionary

from blake3 import blake3

from spikemesh.errors import StoreError, advise_upgrade
from spikemesh.utils.files.os_errors import corruption_error, os_errors, sqlite_errors
from spikemesh.utils.system.files import sync_path

FILE_NAME = "node.sqlite"

FORMAT = 7
"""The schema version, stored as SQLite's `user_version`. Any other version is refused."""

SCHEMA = f"""
CREATE TABLE record (
    position INTEGER PRIMARY KEY,  -- order of arrival
    wire BLOB NOT NULL,
    checksum BLOB NOT NULL UNIQUE  -- of the preceding column
);
CREATE TABLE value (  -- format {FORMAT}
    key BLOB PRIMARY KEY,
    value BLOB NOT NULL,
    checksum BLOB NOT NULL
);
"""

# Offsets in the file's header. See "The Database Header" in https://www.sqlite.org/fileformat2.html.
WRITE_VERSION = 18
SCHEMA_FORMAT = 47

OPEN_DATABASES: WeakValueDictionary[Path, Database] = WeakValueDictionary()
"""The databases that this process has open, by resolved path. `view.py` borrows their connections."""


class Database:
    """The `node.sqlite` file. Failures raise a `StoreError`, and any use after `close` raises `ValueError`.

    Attributes:
        is_new: Whether the file was missing or empty when it was opened.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock = threading.RLock()
        self._is_open = True
        wal_path = path.with_name(path.name + "-wal")
        with os_errors("opening", path):
            _check_header(path)
            if wal_path.exists():
                # A killed process may have written commits to the write-ahead log without syncing them to disk. Sync
                # them before SQLite reads them, so that a power failure cannot undo data that this node has used.
                sync_path(wal_path)
        with sqlite_errors("opening", path):
            self._connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False, timeout=0)
            try:
                self._prepare()
            except BaseException:
                self._connection.close()
                raise
        self._resolved_path = path.parent.resolve() / path.name
        OPEN_DATABASES[self._resolved_path] = self

    def _prepare(self) -> None:
        connection = self._connection
        # Damage can turn a BLOB into TEXT that is not valid UTF-8. Reading TEXT as bytes avoids a decoding error.
        connection.text_factory = bytes
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")  # With this, WAL mode needs no shared-memory file.
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute("PRAGMA fullfsync = ON")  # Otherwise macOS leaves the commits in the drive's own cache.
        (version,) = connection.execute("PRAGMA user_version").fetchone()
        self.is_new = version == 0 and not _read_schema(connection)
        if not self.is_new:
            check_format(self.path, connection)
        (problem,) = connection.execute("PRAGMA integrity_check(1)").fetchone()
        if problem != b"ok":
            raise corruption_error(self.path, problem.decode(errors="replace"))
        if self.is_new:
            connection.executescript(f"BEGIN IMMEDIATE; {SCHEMA} PRAGMA user_version = {FORMAT}; COMMIT;")
        if _read_schema(connection) != _build_expected_schema():
            raise corruption_error(self.path, "its schema differs from the expected one")
        self._checkpoint()

    def _checkpoint(self) -> None:
        """Copy all commits from the write-ahead log into the main file.

        SQLite silently ignores a log from its first damaged byte on, so commits that stayed there could vanish.
        """
        with contextlib.suppress(sqlite3.OperationalError):  # The commits are durable, and the next one tries again.
            self._connection.execute("PRAGMA wal_checkpoint(FULL)").fetchall()

    def verify(self) -> None:
        """Raise `StoreCorrupt` if any row is damaged."""
        with self.reading("verifying") as connection:
            read_records(self.path, connection)
            for key, value, checksum in connection.execute("SELECT key, value, checksum FROM value").fetchall():
                _verify_checksum(self.path, f"the value {key!r}", checksum, key, value)

    @contextlib.contextmanager
    def transaction(self, action: str) -> Iterator[sqlite3.Connection]:
        """Run the `with` block as one transaction, which is durable on exit and rolled back on any error.

        Args:
            action: A phrase that precedes the file's path in error messages, such as "adding records to".
        """
        with self.reading(action) as connection:
            connection.execute("BEGIN IMMEDIATE")
            try:
                yield connection
                connection.execute("COMMIT")
            except BaseException:
                with contextlib.suppress(sqlite3.Error):  # SQLite may have rolled back already.
                    connection.execute("ROLLBACK")
                raise
            self._checkpoint()

    @contextlib.contextmanager
    def reading(self, action: str) -> Iterator[sqlite3.Connection]:
        """Give the `with` block a consistent view. Keep the block short, because other threads wait until it ends."""
        with self._lock, sqlite_errors(action, self.path):
            if not self._is_open:
                raise ValueError(f"the store {self.path.parent} is closed")
            yield self._connection

    def close(self) -> None:
        with self._lock, sqlite_errors("closing", self.path):
            self._is_open = False
            OPEN_DATABASES.pop(self._resolved_path, None)
            self._connection.close()


def check_format(path: Path, connection: sqlite3.Connection) -> None:
    """Raise `StoreError` unless the schema version of the database at `path` is `FORMAT`."""
    (version,) = connection.execute("PRAGMA user_version").fetchone()
    if version == FORMAT:
        return
    if version == 0 or _read_schema(connection) == _build_expected_schema():  # The schema names its format too.
        raise corruption_error(path, "it is empty, or its header has changed")
    hint = "Install the version that wrote this file, or join the run in a new folder."
    problem = f"{path} has format {version}, but this spikemesh reads format {FORMAT}."
    raise StoreError(problem, hint=advise_upgrade() if version > FORMAT else hint)


def _check_header(path: Path) -> None:
    """Raise `StoreCorrupt` for the damage that SQLite would take for a newer file format.

    The highest write version that SQLite defines is 2, and the highest schema format is 4.
    """
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        header = file.read(SCHEMA_FORMAT + 1)
        if len(header) > SCHEMA_FORMAT and (header[WRITE_VERSION] > 2 or header[SCHEMA_FORMAT] > 4):
            raise corruption_error(path, "its header is invalid")


def read_records(path: Path, connection: sqlite3.Connection) -> list[bytes]:
    """Return the verified records of the database at `path`, in order of arrival."""
    rows = connection.execute("SELECT position, wire, checksum FROM record ORDER BY position").fetchall()
    for position, wire, checksum in rows:
        _verify_checksum(path, f"record {position}", checksum, wire)
    return [wire for _, wire, _ in rows]


def read_value(path: Path, connection: sqlite3.Connection, key: str) -> bytes | None:
    """Return the verified value that the database at `path` has under `key`, or None."""
    row = connection.execute("SELECT value, checksum FROM value WHERE key = ?", (key.encode(),)).fetchone()
    if row is None:
        return None
    value: bytes
    value, checksum = row
    _verify_checksum(path, f"the value {key!r}", checksum, key.encode(), value)
    return value


def _verify_checksum(path: Path, description: str, checksum: object, *columns: object) -> None:
    """Raise `StoreCorrupt` unless `checksum` matches the columns. `description` names the row."""
    if checksum != compute_checksum(*columns):
        raise corruption_error(path, f"{description} does not match its checksum")


def _read_schema(connection: sqlite3.Connection) -> list[tuple[bytes, bytes, bytes]]:
    return connection.execute("SELECT type, name, sql FROM sqlite_master ORDER BY name").fetchall()


def _build_expected_schema() -> list[tuple[bytes, bytes, bytes]]:
    """Return the schema as SQLite stores it in a new database.

    When a database file is opened, its schema is compared with this one. One damaged letter in a stored CREATE TABLE
    can make SQLite read the wrong column, and SQLite's own integrity check does not notice such damage.
    """
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        connection.text_factory = bytes
        connection.executescript(SCHEMA)
        return _read_schema(connection)


def compute_checksum(*columns: object) -> bytes:
    """Hash a row's columns with BLAKE3, prefixing each with its type and length."""
    state = blake3()
    for column in columns:
        data = column if isinstance(column, bytes) else repr(column).encode()
        state.update(f"{type(column).__name__} {len(data)} ".encode())
        state.update(data)
    return state.digest()
