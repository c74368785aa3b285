"""A node that follows the production rules as the ledger does, but whose deltas and sums are single integers."""

from __future__ import annotations

from collections.abc import Iterable, Set
from dataclasses import dataclass, replace

import msgspec

from spikemesh.errors import ModerationError
from spikemesh.swarm.crdt import BlobRef, Decision, Manifest, Record, RecordSet, Replica, Update, iter_terms
from spikemesh.swarm.ledger.pins import SumCheck, review_change
from tests.swarm.crdt.builders import RUN_ID, START, make_manifest

TAIL_BUDGET = 12
"""A node with this many updates in its tail takes no more from peers."""

ARCHIVE = 6
"""A node keeps the deltas of this many of the newest updates in its history."""


@dataclass(frozen=True)
class Total:
    """Stands in for an `Accumulator`."""

    value: int = 0
    digest: bytes = b""

    def accumulate(self, terms: Iterable[tuple[int, int]]) -> Total:
        return Total(self.value + sum(value * weight for value, weight in terms))


def load_delta(update: Update) -> int:
    """A delta is its own hash."""
    return int.from_bytes(update.delta_hash, "little")


def read_sum(manifest: Manifest) -> int:
    """The one chunk of a manifest holds the sum in place of its hash."""
    chunk = manifest.body.chunks[0]
    return int.from_bytes(chunk.hash, "little", signed=True) if chunk.num_bytes else 0


def sign(draft: Manifest, total: int) -> Manifest:
    chunk = BlobRef(total.to_bytes(32, "little", signed=True), 1)
    return make_manifest(msgspec.structs.replace(draft.body, chunks=(chunk,)), draft.history)


@dataclass(frozen=True)
class Folder:
    """The immutable state of a node. A method returns the folder itself if nothing changes.

    Attributes:
        deltas: The hashes of the stored deltas.
        was_pinned: Whether the last change of the manifest has pinned the previous model.
    """

    replica: Replica
    deltas: frozenset[bytes] = frozenset()
    sum_check: SumCheck = SumCheck()  # noqa: RUF009
    was_pinned: bool = False

    @classmethod
    def create(cls) -> Folder:
        # A new record set has no cached values, which a mutation could leave behind.
        return cls(Replica(RecordSet.initial(START.roster.genesis, RUN_ID), Total()))

    @property
    def records(self) -> RecordSet:
        return self.replica.records

    @property
    def total(self) -> int:
        return self.replica.accumulator.value

    @property
    def is_full(self) -> bool:
        return len(self.records.tail) >= TAIL_BUDGET

    def with_record(self, record: Record) -> Folder:
        replica = self.replica.insert([record], load_delta)
        if replica is self.replica:
            return self
        return replace(self, replica=replica, deltas=self.deltas | {record.body.delta_hash})

    def with_decisions(self, decisions: Iterable[Decision]) -> Folder:
        records = self.records.with_decisions(decisions)
        if records is self.records:
            return self
        return replace(self, replica=_build_replica(records))

    def fetch_deltas(self, manifest: Manifest, available: Set[bytes]) -> frozenset[bytes]:
        """Return the deltas that this node has after catching up. If a source lacks one, it loads a snapshot."""
        needed = {update.delta_hash for update, _ in iter_terms(self.records.manifest, manifest)}
        return self.deltas | needed if needed - self.deltas <= available else self.deltas

    def with_manifest(self, manifest: Manifest, deltas: frozenset[bytes]) -> Folder:
        """Verify and adopt `manifest`. `deltas` is the result of `fetch_deltas`."""
        old = self.records
        if old.roster.find_flaw(manifest.body) is not None or not old.roster.starts_with_reset(manifest):
            return self
        records = old.with_manifest(manifest.with_tallies_from(old.manifest), deltas.__contains__)
        if records is old:
            return self
        replica = _build_replica(records)
        review = review_change(self.replica, replica, self.sum_check, deltas.__contains__, load_delta)
        kept = (*manifest.history.recent[-ARCHIVE:], *records.tail.values())
        kept_deltas = deltas.intersection(record.body.delta_hash for record in kept)
        return Folder(replica, kept_deltas, review.sum_check, was_pinned=review.needs_pin)

    def compute_sum(self, draft: Manifest) -> int:
        """Return the sum that `draft` seals. Raise `ModerationError` if that needs a delta that is not stored."""
        terms = list(iter_terms(self.records, RecordSet(self.records.roster, draft)))
        if any(update.delta_hash not in self.deltas for update, _ in terms):
            raise ModerationError("beyond the archive")
        return self.total + sum(load_delta(update) * weight for update, weight in terms)


def _build_replica(records: RecordSet) -> Replica:
    tail_sum = sum(load_delta(record.body) for record in records.unsealed.values())
    return Replica(records, Total(read_sum(records.manifest) + tail_sum))
