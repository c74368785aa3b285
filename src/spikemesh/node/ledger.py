"""A node's replica with its durable copy.

Order of writes: blobs, then the records that name them, then the replica in memory, which is what peers are told
about. The sum is saved every few folds, in one transaction with the ids it stands for; after a crash the blobs
folded since are folded again.

Retention (docs/decisions/012): a delta whose contribution the *saved* sum already stands for, or leaves out, is needed
only by others. The newest `kept_bytes` of deltas, by arrival, are kept for them; what is older goes once a peer was
seen to hold the same sum over it, and at the latest when there are twice as many.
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
from spikemesh.crdt import Contribution, Genesis, Accumulator, Record, RecordSet, Replica
from spikemesh.crdt.orset import difference
from spikemesh.errors import BlobMissing, InvalidData, StoreCorrupt, SumFull
from spikemesh.node.storage import Holdings
from spikemesh.store import RecordRow

SAVE_EVERY = 16
"""Inserts between two saves of the sum: what a restart after a crash folds again at most."""

HISTORY = 256
"""So many (set digest -> sum digest) pairs this node can vouch for."""

KEPT_BYTES = 4 << 30
"""Of deltas that are kept for others, unless a volunteer says another number."""

MAX_LOOKED_AT = 64
"""Numbers of an author at which `counts` looks: whoever signed more that is hidden than that is a stranger again."""

TAKEN_OVER = "taken over"
"""The value in the store that is not empty while the sum stands on another node's."""

KEPT_DELTAS = 16
"""At least so many of the run's largest deltas are kept, whatever the volunteer says."""


class Ledger:
    """Owns the store. Not for concurrent use: the node inserts under one lock."""

    def __init__(
        self,
        store: Holdings,
        genesis: Genesis,
        run_id: bytes,
        theta0: npt.NDArray[np.float32],
        replica: Replica,
        kept_bytes: int,
    ) -> None:
        self.genesis, self.run_id, self.theta0 = genesis, run_id, theta0
        self.store, self.replica = store, replica
        self._saved_chunks: tuple[object, ...] = (None,) * len(replica.sum.chunks)
        self._unsaved = 0
        self._last_stored: dict[bytes, int] = {}
        self._history: OrderedDict[bytes, tuple[bytes, int, int]] = OrderedDict()
        self.kept_bytes = max(kept_bytes, KEPT_DELTAS * max_delta_bytes(genesis.num_coordinates))
        self._arrivals: dict[bytes, tuple[int, int]] = {}  # delta hash -> (number of arrival, bytes), oldest first
        self._num_arrived = self._num_confirmed = self._delta_bytes = 0
        self.num_collected = 0
        self.left_out: list[str] = []
        """Why records that are stored do not count since the last start: their deltas have to come again."""
        self.is_taken_over = bool(store.get_value(TAKEN_OVER))
        """Whether the sum stands on one that another node gave, and was not recounted since."""
        self._displaced: set[bytes] = set()  # stored, and no more among the two that prove an equivocation
        self._remember()

    @classmethod
    def open(
        cls,
        store: Holdings,
        genesis: Genesis,
        run_id: bytes,
        theta0: npt.NDArray[np.float32],
        kept_bytes: int = KEPT_BYTES,
        signed: bytes = b"",
    ) -> Ledger:
        """Read back what the store holds: the saved sum, and every record with its fold brought up to date.

        A record that counts, that the saved sum does not count and whose blob is gone or damaged is left out: gossip
        brings both again, as it does for a record that never came. `signed` is the own record that was signed last: if
        a crash kept it from the store, it comes in now.
        """
        empty = RecordSet(frozenset((genesis.founder,)))
        zero = Replica(empty, Accumulator.zero(genesis.num_coordinates))
        ledger = cls(store, genesis, run_id, theta0, zero, kept_bytes)
        saved = store.load_sum()
        counted = frozenset[bytes]() if saved is None else saved.folded_ids
        total = ledger.replica.sum
        if saved is not None:
            total = Accumulator.from_bytes(genesis.num_coordinates, saved.chunks)
            ledger._saved_chunks = total.chunks
        stored = list(ledger._stored())
        known = empty.insert(stored)
        ledger._displaced = {record.id for record in stored if record not in known}
        unfolded = known.visible.keys() - counted
        held = [record for record in stored if record.id not in unfolded or ledger._has_delta(record)]
        ledger.replica = Replica.restore(empty.insert(held), total, counted, ledger.delta, known=stored)
        own = [decode_record(signed, run_id=run_id)] if signed else []
        ledger._find_arrivals([*stored, *own])
        ledger._remember()
        with contextlib.suppress(BlobMissing, StoreCorrupt, SumFull):
            ledger.insert(own, {})
        return ledger

    def _stored(self) -> Iterator[Record]:
        for row in self.store.records():
            self._last_stored[row.author] = max(row.seq, self._last_stored.get(row.author, 0))
            yield decode_record(row.wire, run_id=self.run_id)

    def _has_delta(self, record: Record) -> bool:
        if not isinstance(record.body, Contribution):
            return True
        try:
            self.check_blob(record.body, self.store.blobs.get(record.body.delta_hash))
        except (BlobMissing, StoreCorrupt, InvalidData) as error:
            self.left_out.append(str(error))
            return False
        return True

    def next_seq(self, author: bytes) -> int:
        """The number that an author's next record may have: above all that were ever on this disk, in use or not."""
        return 1 + max(self.replica.records.last(author), self._last_stored.get(author, 0))

    def counts(self, author: bytes) -> bool:
        """Whether the sum stands for anything that this author made, by the first of what it signed."""
        records = self.replica.records
        visible = records.visible
        for held in islice(records.logs.get(author, {}).values(), MAX_LOOKED_AT):
            for record in held:
                if record.id in visible:
                    return True
        return False

    @property
    def num_coordinates(self) -> int:
        return self.genesis.num_coordinates

    def materialize(self, replica: Replica) -> npt.NDArray[np.float32]:
        """The weights that a replica of this run stands for, float32 [A]."""
        return replica.sum.materialize(self.theta0, self.genesis.grid_exponent)

    def delta(self, contribution: Contribution) -> PackedDelta:
        """The delta of a contribution, from its blob. `BlobMissing` if this node does not hold it."""
        blob = self.store.blobs.get(contribution.delta_hash)
        return read_delta(blob, num_coordinates=self.num_coordinates)

    def needed(self, records: Iterable[Record]) -> dict[bytes, Contribution]:
        """By record id, the contributions whose blobs must pass `check_blob` before `records` can be inserted.

        Those that count from then on, whether their blobs are here or not: a record may name any blob. Of those that
        count no more, which were checked when they came, the ones whose blobs are gone.
        """
        held, grown = self.replica.records, self.replica.records.insert(records)
        if grown is held:
            return {}
        before, after = held.visible, grown.visible
        arrived, gone = difference(before, after)
        needed = {tag: after[tag] for tag in arrived}
        needed |= {tag: before[tag] for tag in gone if not self.store.blobs.has(before[tag].delta_hash)}
        return dict(sorted(needed.items()))

    def held(self, contribution: Contribution) -> bytes | None:
        """The blob that a contribution names, unchecked, or None if it is not here or damaged."""
        try:
            return self.store.blobs.get(contribution.delta_hash)
        except (BlobMissing, StoreCorrupt):
            return None

    def check_blob(self, contribution: Contribution, blob: bytes) -> None:
        """Raise `InvalidData` unless this is the contribution's delta and fits the run."""
        if len(blob) != contribution.delta_bytes or blake3(blob).digest() != contribution.delta_hash:
            raise InvalidData(
                f"the blob of {len(blob)} bytes is not the one that the record names ({contribution.delta_bytes} bytes)"
            )
        read_delta(blob, num_coordinates=self.num_coordinates)

    def insert(self, records: Sequence[Record], blobs: Mapping[bytes, bytes]) -> None:
        """Make `records` and the checked `blobs` (by hash) durable, then part of the replica.

        `BlobMissing`, and no record kept, if a delta that must be folded or taken back is not here after all; `SumFull`
        if more would count than the run's sum can hold.
        """
        self.keep(blobs)
        replica = self.replica.insert(records, self._wanted)
        self.store.add_records(_row(record) for record in records if record in replica.records)
        before = (self.replica.records.logs.get(record.author, {}).get(record.seq, ()) for record in records)
        self._displaced.update(record.id for held in before for record in held if record not in replica.records)
        self.replica = replica
        self._remember()
        self._unsaved += 1
        if self._unsaved >= SAVE_EVERY or self._delta_bytes > 2 * self.kept_bytes:
            self.save()

    def keep(self, blobs: Mapping[bytes, bytes]) -> None:
        """Make checked deltas durable, by hash, for as long as retention keeps them."""
        for digest, blob in blobs.items():
            self.store.blobs.put_verified(digest, blob)
            self._arrived(digest, len(blob))

    def recount(self, without: Set[bytes] = frozenset()) -> bool:
        """Fold all contributions that count from nothing, but those with the ids `without`, whose deltas are none.

        Whether the sum was another one than this gives. Durable on return; `BlobMissing`, and nothing changed, if a
        delta is not here.
        """
        records = self.replica.records
        if without:
            records = RecordSet(records.retractors).insert(record for record in records if record.id not in without)
        zero = Accumulator.zero(self.num_coordinates)
        counted = Replica.restore(records, zero, frozenset(), self.delta)
        was_false = counted.sum != self.replica.sum
        if was_false:
            self._save_sum(counted, [])
            self.replica = counted
            self._history.clear()
            self._remember()
        self._stands_on_another(False)
        return was_false

    def adopt(self, snapshot: Replica) -> None:
        """Join a peer's replica whose digests have been checked. Durable on return.

        From the snapshot's sum: the deltas of what came here meanwhile are here, those that the snapshot stands for are
        not. From the own sum if not even that is so, as what came is older than what is kept. `BlobMissing`, and
        nothing changed, if neither can be completed.
        """
        records = self.replica.records.join(snapshot.records)
        if records is self.replica.records:
            return
        try:
            joined = snapshot.grown(records, self.delta)
            self._stands_on_another(True)
        except BlobMissing:
            joined = self.replica.grown(records, self.delta)
        self._save_sum(joined, [_row(record) for record in joined.records])
        self.replica = joined
        self._remember()
        self._collect()

    def _stands_on_another(self, is_taken_over: bool) -> None:
        self.store.set_value(TAKEN_OVER, b"1" if is_taken_over else b"")
        self.is_taken_over = is_taken_over

    def save(self) -> None:
        """Make the sum durable with the ids it stands for, so that a restart has nothing to fold again."""
        self._save_sum(self.replica, [])
        self._collect()

    def _save_sum(self, replica: Replica, rows: list[RecordRow]) -> None:
        chunks = replica.sum.chunks
        dirty = {i: c.data for i, c in enumerate(chunks) if c is not self._saved_chunks[i]}
        folded = frozenset(replica.records.visible)
        self.store.save_sum(dirty, folded, replica.sum.digest, records=rows, removed=self._displaced)
        self._saved_chunks, self._unsaved, self._displaced = chunks, 0, set()

    def vouch(self, set_digest: bytes) -> bytes | None:
        """The sum digest that belonged to this set of records here, if this node passed through it lately."""
        known = self._history.get(set_digest)
        return None if known is None else known[0]

    def num_lacking(self, set_digest: bytes) -> int | None:
        """How many of this node's records are not in that set, if this node passed through it lately."""
        known = self._history.get(set_digest)
        return None if known is None else len(self.replica.records) - known[2]

    def confirm(self, set_digest: bytes) -> None:
        """A peer holds the same sum for this set: what had arrived by then needs no delta any more to be checked."""
        known = self._history.get(set_digest)
        if known is not None:
            self._num_confirmed = max(self._num_confirmed, known[1])

    def _remember(self) -> None:
        self._history[self.replica.records.digest] = (
            self.replica.sum.digest,
            self._num_arrived,
            len(self.replica.records),
        )
        while len(self._history) > HISTORY:
            self._history.popitem(last=False)

    # --- retention

    def _find_arrivals(self, stored: Iterable[Record]) -> None:
        """The order in which the deltas that are here arrived; a blob that no record names is a crash's leftover."""
        held = set(self.store.blobs.hashes())
        for record in stored:
            if isinstance(record.body, Contribution) and record.body.delta_hash in held:
                self._arrived(record.body.delta_hash, record.body.delta_bytes)
        for digest in held - self._arrivals.keys() - {self.genesis.init_hash}:
            self.store.blobs.delete(digest)

    def _wanted(self, contribution: Contribution) -> PackedDelta:
        """A delta that is folded or taken back. Others do the same now, so it is kept as if it had just arrived."""
        delta = self.delta(contribution)
        self._arrived(contribution.delta_hash, contribution.delta_bytes)
        return delta

    def _arrived(self, digest: bytes, num_bytes: int) -> None:
        _, replaced_bytes = self._arrivals.pop(digest, (0, 0))
        self._num_arrived += 1
        self._delta_bytes += num_bytes - replaced_bytes
        self._arrivals[digest] = self._num_arrived, num_bytes

    def _collect(self) -> None:
        """Delete what retention does not keep. Only right after a save: then neither folding nor taking back what the
        saved state says needs a delta, so a crash anywhere in here leaves a state that opens as it is."""
        full = self._delta_bytes > 2 * self.kept_bytes
        younger_bytes, old = 0, []
        for digest, (number, num_bytes) in reversed(self._arrivals.items()):
            younger_bytes += num_bytes
            if younger_bytes > self.kept_bytes and (full or number <= self._num_confirmed):
                old.append((digest, num_bytes))
        for digest, num_bytes in reversed(old):
            self.store.blobs.delete(digest)
            del self._arrivals[digest]
            self._delta_bytes -= num_bytes
            self.num_collected += 1


def _row(record: Record) -> RecordRow:
    return RecordRow(id=record.id, author=record.author, seq=record.seq, wire=record.wire)
