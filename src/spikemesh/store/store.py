"""The store: one folder with everything that a node must keep across restarts. One process at a time can open it.

- *Blobs* are large immutable byte strings named by their hash, such as weight updates.
- *Records* are signed statements. A *contribution* adds an update to the model, and a *retraction* removes one.
- The *accumulator* is the exact sum of the updates. It is saved in fixed-size slices (*chunks*). The IDs of the
  contributions in the sum are saved with it.
- *Values* are small byte strings stored under a key.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType

from blake3 import blake3

from spikemesh.coordinates.merkle import compute_merkle_root
from spikemesh.errors import StoreError
from spikemesh.files.atomic import fsync_path, make_folder, remove_temp_files
from spikemesh.files.lock import folder_lock
from spikemesh.files.os_errors import corruption_error, os_errors
from spikemesh.store.blobs import BlobStore
from spikemesh.store.database import FILE_NAME, Database, compute_checksum, verify_checksum

ID_BYTES = 32
MAX_INTEGER = (1 << 63) - 1
PAGE_ROWS = 1024
"""The number of records read per query. The database lock is released between queries."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RecordRow:
    """A stored record: its ID, the signer's public key, its number among the signer's records, and its encoding."""

    id: bytes
    author: bytes
    seq: int
    wire: bytes

    def __post_init__(self) -> None:
        if len(self.id) != ID_BYTES or len(self.author) != ID_BYTES or not 0 <= self.seq <= MAX_INTEGER:
            raise ValueError(
                f"expected an id and an author of {ID_BYTES} bytes each and a seq in 0..{MAX_INTEGER}, got "
                f"{len(self.id)} bytes, {len(self.author)} bytes and {self.seq}"
            )


@dataclass(frozen=True, kw_only=True, slots=True)
class SavedAccumulator:
    """The accumulator's chunks, the IDs of the contributions in the accumulator, and the chunks' Merkle root."""

    chunks: tuple[bytes, ...]
    contribution_ids: frozenset[bytes]
    digest: bytes


class Store:
    """A node's storage. Create it with `Store.open`.

    All methods are thread-safe, and every write is durable when the method returns. A failed call changes nothing. For
    example, a call that raised `StoreFull` can be repeated once disk space has been freed.

    Attributes:
        folder: The node's folder.
        blobs: The updates and the initial weights.
        pieces: Parts of downloads that are still in progress.
    """

    def __init__(
        self, folder: Path, blobs: BlobStore, pieces: BlobStore, database: Database, resources: contextlib.ExitStack
    ) -> None:
        self.folder, self.blobs, self.pieces = folder, blobs, pieces
        self._database, self._resources = database, resources
        # IDs of records that the last `save_accumulator` found in the database. The next call need not look them up.
        self._verified_ids: frozenset[bytes] = frozenset()

    @classmethod
    def open(cls, folder: Path, *, create: bool = True) -> Store:
        """Lock and open the store in `folder`, and delete the temporary files that a crash left there.

        Args:
            folder: The node's folder.
            create: Whether to create the store if it does not exist.

        Raises:
            StoreBusy: If another process has the store open.
            StoreCorrupt: If the database is damaged.
            StoreError: If the store cannot be used. Also if `create` is false and the store does not exist.
        """
        path = folder / FILE_NAME
        with os_errors("opening", folder):
            if not create and not path.is_file():
                raise StoreError(f"{folder} holds no spikemesh node. Check the path, or join a run there first.")
            make_folder(folder)
            if not path.exists():  # An earlier process may have created the folder and died before syncing it.
                with contextlib.suppress(PermissionError):  # The parent folder may not be readable.
                    fsync_path(folder.parent)
        with contextlib.ExitStack() as resources:
            resources.enter_context(folder_lock(folder))
            with os_errors("opening", folder):
                remove_temp_files(folder)
                blobs, pieces = (BlobStore(folder / name, folder / "corrupt") for name in ("blobs", "pieces"))
                database = Database(path)
                resources.callback(database.close)
                fsync_path(folder)
            return cls(folder, blobs, pieces, database, resources.pop_all())

    def close(self) -> None:
        """Close the database and unlock the folder. Calling this again has no effect."""
        self._resources.close()

    def __enter__(self) -> Store:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    # --- Records

    def add_records(self, rows: Iterable[RecordRow]) -> None:
        """Store all `rows` in one transaction, skipping those whose ID is already stored.

        The caller must first put each contribution's weight update in `blobs`, so that a crash cannot leave a record
        without its update. An update need not be in `blobs` if the saved accumulator already includes it.
        """
        rows = list(rows)
        with self._database.transaction("adding records to") as connection:
            _insert(connection, rows)

    def records(self) -> Iterator[RecordRow]:
        """Yield all records in order of arrival. Raise `StoreCorrupt` at the first damaged one."""
        after = 0
        while page := self._read_page(after):
            for position, record_id, author, seq, wire, checksum in page:
                verify_checksum(self._database.path, f"record {position}", checksum, record_id, author, seq, wire)
                yield RecordRow(id=record_id, author=author, seq=seq, wire=wire)
            after = page[-1][0]

    def _read_page(self, after: int) -> list[tuple[int, bytes, bytes, int, bytes, bytes]]:
        query = (
            "SELECT position, id, author, seq, wire, checksum FROM record WHERE position > ? ORDER BY position LIMIT ?"
        )
        with self._database.reading("reading records from") as connection:
            return connection.execute(query, (after, PAGE_ROWS)).fetchall()

    # --- Accumulator

    def save_accumulator(
        self,
        dirty_chunks: Mapping[int, bytes | memoryview],
        contribution_ids: Iterable[bytes],
        digest: bytes,
        *,
        records: Iterable[RecordRow] = (),
        removed: Iterable[bytes] = (),
    ) -> None:
        """Replace the saved accumulator, and add and remove records, all in one transaction.

        Args:
            dirty_chunks: The chunks that changed since the last successful save, by index from 0.
            contribution_ids: The IDs of all contributions that the accumulator includes, not only the new ones. Each ID
                must be that of a stored record or of an item in `records`.
            digest: The Merkle root of the BLAKE3 hashes of all chunks, in order.
            records: Records to add.
            removed: The IDs of records to delete.

        Raises:
            ValueError: If the arguments are inconsistent with each other or with the store. Nothing is changed.
        """
        rows, included, removed_ids = list(records), frozenset(contribution_ids), frozenset(removed)
        ids = b"".join(included)
        with self._database.transaction("saving the accumulator to") as connection:
            _insert(connection, rows)
            connection.executemany("DELETE FROM record WHERE id = ?", ((record_id,) for record_id in removed_ids))
            unverified_ids = included - (self._verified_ids - removed_ids)
            if not all(_has_record(connection, record_id) for record_id in unverified_ids):
                raise ValueError("the accumulator includes records that are not stored; add them first or in this call")
            connection.executemany(
                "INSERT OR REPLACE INTO chunk (number, hash, data) VALUES (?, ?, ?)",
                ((number, blake3(data).digest(), data) for number, data in dirty_chunks.items()),
            )
            hashes = connection.execute("SELECT number, hash FROM chunk ORDER BY number").fetchall()
            if [number for number, _ in hashes] != list(range(len(hashes))):
                raise ValueError("chunks must be numbered from 0 without gaps, so the first save needs all chunks")
            if not hashes or compute_merkle_root([data for _, data in hashes]) != digest:
                raise ValueError("the digest does not match the chunks; is a changed chunk missing from dirty_chunks?")
            connection.execute(
                "INSERT OR REPLACE INTO accumulator (only, digest, ids, checksum) VALUES (1, ?, ?, ?)",
                (digest, ids, compute_checksum(digest, ids)),
            )
        self._verified_ids = included

    def load_accumulator(self) -> SavedAccumulator | None:
        """Return the saved accumulator, or None if there is none. Raise `StoreCorrupt` on any damage."""
        with self._database.reading("loading the accumulator from") as connection:
            row = connection.execute("SELECT digest, ids, checksum FROM accumulator").fetchone()
            if row is None:
                return None
            chunks = tuple(data for (data,) in connection.execute("SELECT data FROM chunk ORDER BY number"))
            record_ids = {record_id for (record_id,) in connection.execute("SELECT id FROM record")}
        digest, ids, checksum = row
        verify_checksum(self._database.path, "the accumulator's list of contributions", checksum, digest, ids)
        if not all(isinstance(chunk, bytes) for chunk in chunks) or _compute_digest(chunks) != digest:
            raise corruption_error(self._database.path, "the saved accumulator does not match its digest")
        contribution_ids = split_ids(ids)
        if not contribution_ids <= record_ids:
            raise corruption_error(self._database.path, "the saved accumulator includes records that are missing")
        return SavedAccumulator(chunks=chunks, contribution_ids=contribution_ids, digest=digest)

    # --- Key-value pairs

    def get_value(self, key: str) -> bytes | None:
        """Return the value stored under `key`, or None. Raise `StoreCorrupt` if it is damaged."""
        name = key.encode()
        with self._database.reading("reading a value from") as connection:
            row = connection.execute("SELECT value, checksum FROM value WHERE key = ?", (name,)).fetchone()
        if row is None:
            return None
        value: bytes = row[0]
        verify_checksum(self._database.path, f"the value {key!r}", row[1], name, value)
        return value

    def set_value(self, key: str, value: bytes) -> None:
        """Store `value` under `key`, replacing any previous value."""
        name = key.encode()
        with self._database.transaction("setting a value in") as connection:
            connection.execute(
                "INSERT OR REPLACE INTO value (key, value, checksum) VALUES (?, ?, ?)",
                (name, value, compute_checksum(name, value)),
            )


def split_ids(ids: bytes) -> frozenset[bytes]:
    """Split concatenated record IDs."""
    return frozenset(ids[start : start + ID_BYTES] for start in range(0, len(ids), ID_BYTES))


def _insert(connection: sqlite3.Connection, rows: list[RecordRow]) -> None:
    connection.executemany(
        "INSERT OR IGNORE INTO record (id, author, seq, wire, checksum) VALUES (?, ?, ?, ?, ?)",
        ((r.id, r.author, r.seq, r.wire, compute_checksum(r.id, r.author, r.seq, r.wire)) for r in rows),
    )


def _has_record(connection: sqlite3.Connection, record_id: bytes) -> bool:
    return connection.execute("SELECT 1 FROM record WHERE id = ?", (record_id,)).fetchone() is not None


def _compute_digest(chunks: Iterable[bytes]) -> bytes:
    return compute_merkle_root([blake3(chunk).digest() for chunk in chunks])
