"""The store: one folder with everything that a node must keep across restarts. One process at a time can open it.

Large data, such as a delta, is a *blob*: a file that is named by the hash of its content. Signed updates (*records*)
and small byte strings under a key (*values*), such as the manifest, are in an SQLite database. The store interprets
none of them. Its main caller, `Ledger`, writes blobs first and then commits what refers to them, so a crash leaves at
most unused blobs.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterable, Mapping
from pathlib import Path

from spikemesh.errors import StoreCorrupt, StoreError
from spikemesh.swarm.store.blobs import BlobStore
from spikemesh.swarm.store.database import FILE_NAME, Database, compute_checksum, read_records, read_value
from spikemesh.swarm.store.index import FILE_NAME as INDEX_NAME
from spikemesh.swarm.store.index import DiskKeyTable
from spikemesh.utils.files.atomic import make_folder, move_into, remove_temp_files
from spikemesh.utils.files.lock import folder_lock
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import get_max_path_chars, sync_path

CORRUPT_FOLDER_NAME = "corrupt"
"""The subfolder to which damaged files are moved. Nothing reads or deletes them."""

MAX_INNER_PATH_CHARS = 120
"""How much longer than the folder's path that of a file in it can be. The longest is a temporary blob being deleted."""


class Store:
    """A node's storage. Create it with `Store.open`.

    All methods are thread-safe, and every write is durable when the method returns. A failed call changes nothing. For
    example, a call that raised `StoreFull` can be repeated once disk space has been freed.

    Attributes:
        folder: The node's folder.
        blobs: The deltas, the initial weights, and the parts of the history and of the sum that a manifest lists.
        pieces: Parts of an unfinished download of the initial weights.
        outbox: The blobs that the node offers to sealers without keeping them in its ledger.
        history_keys: The index that finds a record in the history without reading all of it.
        has_new_database: Whether the database was missing, empty or replaced when the store was opened.
    """

    def __init__(
        self,
        folder: Path,
        blobs: BlobStore,
        pieces: BlobStore,
        outbox: BlobStore,
        database: Database,
        resources: contextlib.ExitStack,
    ) -> None:
        self.folder = folder
        self.blobs = blobs
        self.pieces = pieces
        self.outbox = outbox
        self.history_keys = DiskKeyTable(folder / INDEX_NAME)
        resources.callback(self.history_keys.close)
        self.has_new_database = database.is_new
        self._database = database
        self._resources = resources

    @classmethod
    def open(cls, folder: Path, *, create: bool = True, repair: bool = False) -> Store:
        """Lock and open the store in `folder`, and delete the temporary files that a crash left there.

        Args:
            folder: The node's folder.
            create: Whether to create the store if it does not exist.
            repair: Whether to set a damaged database aside and start an empty one, which `Ledger` fills again.

        Raises:
            StoreBusy: If another process has the store open.
            StoreCorrupt: If the database is damaged, unless `repair` is set.
            StoreError: If the store cannot be used. Also if `create` is false and the store does not exist.
        """
        _check_path_length(folder)
        path = folder / FILE_NAME
        with os_errors("opening", folder):
            if not create and not path.is_file():
                raise StoreError(f"{folder} holds no spikemesh node. Check the path, or join a run there first.")
            make_folder(folder)
            if not path.exists():  # An earlier process may have created the folder and died before syncing it.
                with contextlib.suppress(PermissionError):  # The parent folder may not be readable.
                    sync_path(folder.parent)
        with contextlib.ExitStack() as resources:
            resources.enter_context(folder_lock(folder))
            with os_errors("opening", folder):
                remove_temp_files(folder)
                blobs = BlobStore(folder / "blobs", folder / CORRUPT_FOLDER_NAME)
                pieces = BlobStore(folder / "pieces", folder / CORRUPT_FOLDER_NAME)
                outbox = BlobStore(folder / "outbox", folder / CORRUPT_FOLDER_NAME)
                database = _open_or_replace(path) if repair else Database(path)
                resources.callback(database.close)
                sync_path(folder)
            return cls(folder, blobs, pieces, outbox, database, resources.pop_all())

    def close(self) -> None:
        """Close the database and unlock the folder. Calling this again has no effect."""
        self._resources.close()

    def __enter__(self) -> Store:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    # --- Records

    def add_records(self, records: Iterable[bytes]) -> None:
        """Append encoded records in one transaction, skipping those that are already stored.

        The caller must first put each record's delta in `blobs`, so that a crash cannot leave a record without one.
        """
        with self._database.transaction("adding records to") as connection:
            _insert(connection, records)

    def replace_records(self, records: Iterable[bytes], values: Mapping[str, bytes]) -> None:
        """Replace all records with `records` and store `values`, in one transaction."""
        with self._database.transaction("replacing the records in") as connection:
            connection.execute("DELETE FROM record")
            _insert(connection, records)
            for key, value in values.items():
                _set_value(connection, key, value)

    def records(self) -> list[bytes]:
        """Return all encoded records in order of arrival. Raise `StoreCorrupt` if one is damaged."""
        with self._database.reading("reading records from") as connection:
            return read_records(self._database.path, connection)

    # --- Key-value pairs

    def get_value(self, key: str) -> bytes | None:
        """Return the value stored under `key`, or None. Raise `StoreCorrupt` if it is damaged."""
        with self._database.reading("reading a value from") as connection:
            return read_value(self._database.path, connection, key)

    def set_value(self, key: str, value: bytes) -> None:
        """Store `value` under `key`, replacing any previous value."""
        with self._database.transaction("setting a value in") as connection:
            _set_value(connection, key, value)


def _check_path_length(folder: Path) -> None:
    """Refuse a folder in which the first blob would fail with a misleading "path not found"."""
    limit = get_max_path_chars()
    if limit is not None and len(str(folder.absolute())) + MAX_INNER_PATH_CHARS > limit:
        raise StoreError(
            f"The path of {folder.absolute()} is too long for Windows. Choose a folder whose path has at most "
            f"{limit - MAX_INNER_PATH_CHARS} characters, or turn on LongPathsEnabled in the registry."
        )


def _open_or_replace(path: Path) -> Database:
    """Open the database if it is intact. Otherwise move it and its write-ahead log aside, and create an empty one."""
    with contextlib.suppress(StoreCorrupt), contextlib.ExitStack() as on_error:
        database = Database(path)
        on_error.callback(database.close)
        database.verify()
        on_error.pop_all()
        return database
    # SQLite discards a log that has no database, so a crash between the two moves is harmless.
    for damaged in (path, path.with_name(f"{path.name}-wal")):
        with contextlib.suppress(FileNotFoundError):
            move_into(path.parent / CORRUPT_FOLDER_NAME, damaged)
    return Database(path)


def _insert(connection: sqlite3.Connection, records: Iterable[bytes]) -> None:
    rows = ((wire, compute_checksum(wire)) for wire in records)
    connection.executemany("INSERT OR IGNORE INTO record (wire, checksum) VALUES (?, ?)", rows)


def _set_value(connection: sqlite3.Connection, key: str, value: bytes) -> None:
    checksum = compute_checksum(key.encode(), value)
    row = (key.encode(), value, checksum)
    connection.execute("INSERT OR REPLACE INTO value (key, value, checksum) VALUES (?, ?, ?)", row)
