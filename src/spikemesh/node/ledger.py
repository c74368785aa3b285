"""The ledger: a node's copy of the run's shared state, both in memory and on disk.

The state is called a *replica*, and consists of a set of records and an accumulator. A *record* is a signed
contribution of a weight update (a *delta*), or a signed retraction of contributions. A contribution is *visible* if it
counts toward the model. It becomes *hidden* if it is retracted, or if its *author* (signing key) signs a second record
with the same sequence number. The *accumulator* is the exact integer sum of the deltas of all visible contributions.
Deltas are stored as *blobs*, which are files named by their hash. A *snapshot* is a replica downloaded from a peer.

Write order: blobs are written first, then the records that refer to them. The in-memory replica, which is what peers
see, is updated last. The accumulator is saved only every few inserts, together with the ids of the contributions that
it includes. After a crash, the ledger loads the saved accumulator and adds the deltas that are missing from that sum.

Retention: once a delta is part of the saved accumulator, this node keeps the delta mainly to serve it to other nodes.
The newest deltas are always kept, up to a total of `retention_bytes`. An older delta is deleted (*pruned*) once a peer
reports the same accumulator for the same records, which confirms that the delta was added correctly. Once all deltas
take over twice `retention_bytes`, pruning does not wait for confirmation. See docs/decisions/012-delta-retention.md.
"""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from itertools import islice

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from spikemesh.codec import PackedDelta, decode_record, max_delta_bytes, read_delta
from spikemesh.crdt import Accumulator, Contribution, Genesis, Record, RecordSet, Replica
from spikemesh.crdt.orset import diff_keys
from spikemesh.errors import AccumulatorFull, BlobMissing, InvalidData, StoreCorrupt
from spikemesh.node.storage import NodeStorage
from spikemesh.store import RecordRow

SAVE_EVERY = 16
"""Number of inserts between two saves of the accumulator. This bounds the work of recovering from a crash."""

MAX_HISTORY = 256
"""Number of past accumulator digests that the ledger remembers, so that it can compare them with those of peers."""

RETENTION_BYTES = 4 << 30
"""Default total size of the deltas that are kept for other nodes."""

MAX_SCANNED_SEQS = 64
"""`Ledger.is_contributor` examines at most this many records per author, which bounds its cost."""

UNVERIFIED_SNAPSHOT_KEY = "unverified snapshot"
"""Database key of a flag that is set while the accumulator comes from a snapshot and has not been recomputed."""

MIN_RETAINED_DELTAS = 16
"""`retention_bytes` is raised if necessary, so that at least this many deltas of the maximum size are kept."""


class Ledger:
    """A replica backed by a store on disk. Create one with `Ledger.open`.

    It is not thread-safe. A running node changes it only through `Admission`, which holds a lock.
    """

    def __init__(
        self,
        store: NodeStorage,
        genesis: Genesis,
        run_id: bytes,
        theta0: npt.NDArray[np.float32],
        replica: Replica,
        retention_bytes: int,
    ) -> None:
        self.genesis, self.run_id, self.theta0 = genesis, run_id, theta0
        self.store, self.replica = store, replica
        self._saved_digests = [b""] * len(replica.accumulator.chunks)
        """The digest of each chunk on disk. Keeping the chunks instead would hold a second accumulator in memory."""
        self._num_unsaved = 0
        self._last_stored_seq: dict[bytes, int] = {}
        # Record set digest -> (accumulator digest, number of deltas received, number of records).
        self._history: OrderedDict[bytes, tuple[bytes, int, int]] = OrderedDict()
        self.retention_bytes = max(retention_bytes, MIN_RETAINED_DELTAS * max_delta_bytes(genesis.num_coordinates))
        self._arrivals: dict[bytes, tuple[int, int]] = {}  # Delta hash -> (arrival index, size), oldest first.
        self._num_arrived = self._num_confirmed = self._delta_bytes = 0
        self.num_collected = 0
        self.load_errors: list[str] = []
        """The reason for each stored record that was skipped at startup because its delta was unusable."""
        self.has_unverified_snapshot = bool(store.get_value(UNVERIFIED_SNAPSHOT_KEY))
        """Whether the accumulator came from another node's snapshot and has not been recomputed."""
        # Ids of stored records to delete at the next save. If an author gives one sequence number to many records, the
        # replica keeps only two of those records, and the others are displaced.
        self._displaced_ids: set[bytes] = set()
        self._append_history()

    @classmethod
    def open(
        cls,
        store: NodeStorage,
        genesis: Genesis,
        run_id: bytes,
        theta0: npt.NDArray[np.float32],
        retention_bytes: int = RETENTION_BYTES,
        last_signed: bytes = b"",
    ) -> Ledger:
        """Load the saved accumulator and all records from `store`, and bring the accumulator up to date.

        If a contribution is not yet in the saved accumulator and its delta is missing or corrupt, the contribution is
        skipped. Peers will send the record and the delta again later.

        Args:
            store: The node's storage.
            genesis: The run's immutable description.
            run_id: The hash of `genesis`.
            theta0: The initial weights, float32 with one entry per trainable parameter.
            retention_bytes: Total size of the deltas to keep for other nodes.
            last_signed: The last record that this node signed, encoded. It is inserted now, because the node may have
                crashed between signing and storing it.
        """
        empty = RecordSet(frozenset((genesis.founder,)))
        zero = Replica(empty, Accumulator.zero(genesis.num_coordinates))
        ledger = cls(store, genesis, run_id, theta0, zero, retention_bytes)
        saved_accumulator = store.load_accumulator()
        accumulated_ids = frozenset[bytes]() if saved_accumulator is None else saved_accumulator.contribution_ids
        accumulator = ledger.replica.accumulator
        if saved_accumulator is not None:
            accumulator = Accumulator.from_bytes(genesis.num_coordinates, saved_accumulator.chunks)
            ledger._saved_digests = [chunk.digest for chunk in accumulator.chunks]
        stored_records = list(ledger._read_records())
        record_set = empty.insert(stored_records)
        ledger._displaced_ids = {record.id for record in stored_records if record not in record_set}
        pending_ids = record_set.visible.keys() - accumulated_ids
        usable = [record for record in stored_records if record.id not in pending_ids or ledger._has_delta(record)]
        ledger.replica = Replica.restore(
            empty.insert(usable), accumulator, accumulated_ids, ledger.load_delta, history=stored_records
        )
        own_records = [decode_record(last_signed, run_id=run_id)] if last_signed else []
        ledger._restore_arrivals([*stored_records, *own_records])
        ledger._append_history()
        with contextlib.suppress(BlobMissing, StoreCorrupt, AccumulatorFull):
            ledger.insert(own_records, {})
        return ledger

    def _read_records(self) -> Iterator[Record]:
        for row in self.store.records():
            self._last_stored_seq[row.author] = max(row.seq, self._last_stored_seq.get(row.author, 0))
            yield decode_record(row.wire, run_id=self.run_id)

    def _has_delta(self, record: Record) -> bool:
        if not isinstance(record.body, Contribution):
            return True
        try:
            self.check_blob(record.body, self.store.blobs.get(record.body.delta_hash))
        except (BlobMissing, StoreCorrupt, InvalidData) as error:
            self.load_errors.append(str(error))
            return False
        return True

    def next_seq(self, author: bytes) -> int:
        """Return the author's next sequence number, skipping those of stored records that could not be loaded."""
        return 1 + max(self.replica.records.last_seq(author), self._last_stored_seq.get(author, 0))

    def is_contributor(self, author: bytes) -> bool:
        """Return whether `author` has a visible contribution among its first `MAX_SCANNED_SEQS` records."""
        records = self.replica.records
        visible = records.visible
        for versions in islice(records.logs.get(author, {}).values(), MAX_SCANNED_SEQS):
            for record in versions:
                if record.id in visible:
                    return True
        return False

    @property
    def num_coordinates(self) -> int:
        return self.genesis.num_coordinates

    def materialize(self, replica: Replica) -> npt.NDArray[np.float32]:
        """Return the merged weights of `replica`, as float32 with one entry per trainable parameter."""
        return replica.accumulator.materialize(self.theta0, self.genesis.fixed_point_exponent)

    def load_delta(self, contribution: Contribution) -> PackedDelta:
        """Read and parse a contribution's delta. Raise `BlobMissing` if it is not stored."""
        blob = self.store.blobs.get(contribution.delta_hash)
        return read_delta(blob, num_coordinates=self.num_coordinates)

    def find_required_deltas(self, records: Iterable[Record]) -> dict[bytes, Contribution]:
        """Return the contributions, by record id, whose deltas must pass `check_blob` before inserting `records`.

        Inserting a record can make a contribution visible, so that its delta must be added. Such a contribution is
        always returned, even if its blob is already stored. The stored blob might not be a delta at all: a malicious
        record could give the hash of the initial weights as the hash of its delta.

        Inserting a record can also hide a contribution, so that its delta must be subtracted. That delta was validated
        when it arrived, so the contribution is returned only if the delta is no longer stored.
        """
        current, extended = self.replica.records, self.replica.records.insert(records)
        if extended is current:
            return {}
        before, after = current.visible, extended.visible
        added, removed = diff_keys(before, after)
        required = {record_id: after[record_id] for record_id in added}
        required |= {
            record_id: before[record_id]
            for record_id in removed
            if not self.store.blobs.has(before[record_id].delta_hash)
        }
        return dict(sorted(required.items()))

    def read_blob(self, contribution: Contribution) -> bytes | None:
        """Return a contribution's blob without validating it, or None if it is missing or corrupt."""
        try:
            return self.store.blobs.get(contribution.delta_hash)
        except (BlobMissing, StoreCorrupt):
            return None

    def check_blob(self, contribution: Contribution, blob: bytes) -> None:
        """Raise `InvalidData` unless `blob` matches the contribution and is a valid delta for this run."""
        if len(blob) != contribution.delta_bytes or blake3(blob).digest() != contribution.delta_hash:
            raise InvalidData(
                f"the blob ({len(blob)} bytes) is not the record's delta ({contribution.delta_bytes} bytes)"
            )
        read_delta(blob, num_coordinates=self.num_coordinates)

    def insert(self, records: Sequence[Record], blobs: Mapping[bytes, bytes]) -> None:
        """Write `records` and validated `blobs` (keyed by hash) to disk, then add the records to the replica.

        Raises:
            BlobMissing: A delta that must be added or subtracted is not stored. No record is inserted.
            AccumulatorFull: The number of visible contributions would exceed the accumulator's capacity.
        """
        self.store_deltas(blobs)
        replica = self.replica.insert(records, self._load_and_touch)
        self.store.add_records(_to_row(record) for record in records if record in replica.records)
        before = (self.replica.records.logs.get(record.author, {}).get(record.seq, ()) for record in records)
        self._displaced_ids.update(
            record.id for versions in before for record in versions if record not in replica.records
        )
        self.replica = replica
        self._append_history()
        self._num_unsaved += 1
        if self._num_unsaved >= SAVE_EVERY or self._delta_bytes > 2 * self.retention_bytes:
            self.save()

    def store_deltas(self, blobs: Mapping[bytes, bytes]) -> None:
        """Write validated deltas, keyed by hash, to disk. They may later be pruned like any other delta."""
        for digest, blob in blobs.items():
            self.store.blobs.put_verified(digest, blob)
            self._record_arrival(digest, len(blob))

    def recompute(self, excluded_ids: Set[bytes] = frozenset()) -> bool:
        """Rebuild the accumulator from zero using all visible contributions. Save it if it differs from the old one.

        Args:
            excluded_ids: Records to drop, because their blobs are not valid deltas.

        Returns:
            True if the previous accumulator was wrong.

        Raises:
            BlobMissing: A delta is not stored. Nothing is changed.
        """
        records = self.replica.records
        if excluded_ids:
            records = RecordSet(records.retractors).insert(item for item in records if item.id not in excluded_ids)
        zero = Accumulator.zero(self.num_coordinates)
        rebuilt = Replica.restore(records, zero, frozenset(), self.load_delta)
        was_corrected = rebuilt.accumulator != self.replica.accumulator
        if was_corrected:
            self._save_accumulator(rebuilt, [])
            self.replica = rebuilt
            self._history.clear()
            self._append_history()
        self._set_unverified(False)
        return was_corrected

    def adopt(self, snapshot: Replica) -> None:
        """Merge a snapshot into the replica and save the result. The caller must have verified the snapshot's digests.

        The local replica and the snapshot may each have records that the other lacks. This method normally starts from
        the snapshot's accumulator and applies the records that only this node has. If their deltas have been pruned, it
        instead starts from the local accumulator and applies the records that only the snapshot has.

        Raises:
            BlobMissing: Both approaches need a delta that is not stored. Nothing is changed.
        """
        records = self.replica.records.join(snapshot.records)
        if records is self.replica.records:
            return
        try:
            joined = snapshot.advance_to(records, self.load_delta)
            self._set_unverified(True)
        except BlobMissing:
            joined = self.replica.advance_to(records, self.load_delta)
        self._save_accumulator(joined, [_to_row(record) for record in joined.records])
        self.replica = joined
        self._append_history()
        self._prune_deltas()

    def _set_unverified(self, is_unverified: bool) -> None:
        self.store.set_value(UNVERIFIED_SNAPSHOT_KEY, b"1" if is_unverified else b"")
        self.has_unverified_snapshot = is_unverified

    def save(self) -> None:
        """Save the accumulator, so that a restart need not add any deltas again. Then prune old deltas."""
        self._save_accumulator(self.replica, [])
        self._prune_deltas()

    def _save_accumulator(self, replica: Replica, rows: list[RecordRow]) -> None:
        chunks = replica.accumulator.chunks
        dirty = {i: c.data for i, c in enumerate(chunks) if c.digest != self._saved_digests[i]}
        accumulated_ids = frozenset(replica.records.visible)
        self.store.save_accumulator(
            dirty, accumulated_ids, replica.accumulator.digest, records=rows, removed=self._displaced_ids
        )
        self._saved_digests, self._num_unsaved, self._displaced_ids = [chunk.digest for chunk in chunks], 0, set()

    def lookup_digest(self, set_digest: bytes) -> bytes | None:
        """Return the digest that the accumulator had when the digest of this node's records was `set_digest`.

        Return None unless this node held exactly that record set recently.
        """
        entry = self._history.get(set_digest)
        return None if entry is None else entry[0]

    def count_missing_from(self, set_digest: bytes) -> int | None:
        """Return how many more records this node has than the record set with this digest.

        Return None unless this node held exactly that set recently.
        """
        entry = self._history.get(set_digest)
        return None if entry is None else len(self.replica.records) - entry[2]

    def confirm(self, set_digest: bytes) -> None:
        """Note that a peer has the same accumulator for this record set. The deltas in that set may now be pruned."""
        entry = self._history.get(set_digest)
        if entry is not None:
            self._num_confirmed = max(self._num_confirmed, entry[1])

    def _append_history(self) -> None:
        records = self.replica.records
        self._history[records.digest] = self.replica.accumulator.digest, self._num_arrived, len(records)
        while len(self._history) > MAX_HISTORY:
            self._history.popitem(last=False)

    # --- Retention

    def _restore_arrivals(self, stored: Iterable[Record]) -> None:
        """Rebuild the arrival order of the stored deltas. Delete leftover blobs that no stored record refers to."""
        on_disk = set(self.store.blobs.hashes())
        for record in stored:
            if isinstance(record.body, Contribution) and record.body.delta_hash in on_disk:
                self._record_arrival(record.body.delta_hash, record.body.delta_bytes)
        for digest in on_disk - self._arrivals.keys() - {self.genesis.init_hash}:
            self.store.blobs.delete(digest)

    def _load_and_touch(self, contribution: Contribution) -> PackedDelta:
        """Load a delta to add or subtract. Mark it as newest to delay its pruning, as peers will soon need it too."""
        delta = self.load_delta(contribution)
        self._record_arrival(contribution.delta_hash, contribution.delta_bytes)
        return delta

    def _record_arrival(self, digest: bytes, num_bytes: int) -> None:
        _, replaced_bytes = self._arrivals.pop(digest, (0, 0))
        self._num_arrived += 1
        self._delta_bytes += num_bytes - replaced_bytes
        self._arrivals[digest] = self._num_arrived, num_bytes

    def _prune_deltas(self) -> None:
        """Delete the deltas that are outside the retention limit.

        Call this only directly after a save. A restart needs the deltas that are not yet in the saved accumulator, and
        directly after a save there are none.
        """
        is_over_hard_limit = self._delta_bytes > 2 * self.retention_bytes
        newer_bytes, expired = 0, []
        for digest, (arrival_index, num_bytes) in reversed(self._arrivals.items()):
            newer_bytes += num_bytes
            if newer_bytes > self.retention_bytes and (is_over_hard_limit or arrival_index <= self._num_confirmed):
                expired.append((digest, num_bytes))
        for digest, num_bytes in reversed(expired):
            self.store.blobs.delete(digest)
            del self._arrivals[digest]
            self._delta_bytes -= num_bytes
            self.num_collected += 1


def _to_row(record: Record) -> RecordRow:
    return RecordRow(id=record.id, author=record.author, seq=record.seq, wire=record.wire)
