"""The record set: the signed updates that a node holds, and the manifest that decides which of them count.

Members only add updates, and the admin removes only updates that its node has observed. The set is thus an
observed-remove set (OR-Set; Shapiro et al. 2011) with a single remover, whose manifests form a max-register.

Whether an update is visible depends only on the manifest and the record, and not on the order of arrival.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import ChainMap, Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain

from blake3 import blake3

from spikemesh.swarm.crdt.manifest import Manifest, find_latest
from spikemesh.swarm.crdt.records import MAX_COUNTER, Record, Update

ID_DIGITS = 64
"""Number of hexadecimal digits in a record id."""


@dataclass(frozen=True, eq=False)
class RecordSet:
    """An immutable set of records whose signatures have been verified.

    Attributes:
        manifest: The manifest in force, with its history.
        tail: The records that `manifest` admits, by id and in order of arrival.
    """

    manifest: Manifest
    tail: Mapping[bytes, Record] = field(default_factory=dict)

    def accepts(self, record: Record) -> bool:
        """Return whether inserting `record` would change the set."""
        return record.id not in self.tail and self.manifest.admits(record)

    def insert(self, records: Iterable[Record]) -> RecordSet:
        """Return a set that also contains those of `records` that count, or this set itself if there are none."""
        new = {record.id: record for record in records if self.accepts(record)}
        return RecordSet(self.manifest, {**self.tail, **new}) if new else self

    def with_manifest(self, manifest: Manifest) -> RecordSet:
        """Return the set under `manifest`, or this set itself if `manifest` does not outrank the current one.

        If the admin key has signed on two machines, `manifest` may lack updates that the current manifest seals. Those
        updates return to the tail.
        """
        if manifest.rank <= self.manifest.rank:
            return self
        known = manifest.positions
        removed = self.manifest.removed
        unsealed = (record for record in self if record.id not in known and record.id not in removed)
        return RecordSet(manifest).insert(unsealed)

    def __iter__(self) -> Iterator[Record]:
        """Iterate in log order: over the history, including removed updates, and then over the tail.

        Within the tail, an update comes after those that its signer had merged. Ties are in order of arrival.
        """
        return chain(self.manifest.history, sorted(self.tail.values(), key=lambda record: record.body.clock))

    def __len__(self) -> int:
        return len(self.manifest.history) + len(self.tail)

    def __contains__(self, record_id: bytes) -> bool:
        return record_id in self.tail or record_id in self.manifest.positions

    def __eq__(self, other: object) -> bool:
        return self.digest == other.digest if isinstance(other, RecordSet) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.digest)

    @cached_property
    def digest(self) -> bytes:
        """The 32-byte hash of the manifest and the tail. Sets with equal digests have the same visible updates."""
        return blake3(self.manifest.signed.id + b"".join(self._sorted_ids)).digest()

    @cached_property
    def visible(self) -> Mapping[bytes, Update]:
        """The updates that count toward the model, by record id."""
        unsealed = {record.id: record.body for record in self.tail.values()}
        return self.manifest.sealed | unsealed

    @property
    def num_visible(self) -> int:
        """`len(self.visible)`, without building that mapping."""
        return len(self.manifest.sealed) + len(self.tail)

    @cached_property
    def counts(self) -> Mapping[bytes, int]:
        """The number of visible updates that each key has trained."""
        return self.manifest.counts + Counter(record.body.worker for record in self.tail.values())

    @cached_property
    def latest(self) -> Mapping[bytes, Update]:
        """The visible update with the highest sequence number that each key has trained."""
        # Each insert makes a new set, so this must not take time or memory for each key in the history.
        sealed = self.manifest.latest
        new = [record.body for record in self.tail.values()]
        previous = [sealed[body.worker] for body in new if body.worker in sealed]
        return ChainMap(find_latest(previous + new), sealed)

    @cached_property
    def tail_bytes(self) -> int:
        """The total size of the tail's deltas. A repeated delta counts each time, because each use must be merged."""
        return sum(record.body.delta_bytes for record in self.tail.values())

    @property
    def next_clock(self) -> int:
        """The Lamport clock for a new update. A false clock in another update has an effect only until it is sealed."""
        clocks = [record.body.clock for record in self.tail.values()]
        highest = max([len(self.manifest.history), *clocks])
        return min(MAX_COUNTER, highest + 1)

    def find_by_delta(self, delta_hash: bytes) -> Update | None:
        """Return an update with this delta, even if it was removed."""
        for record in self.tail.values():
            if record.body.delta_hash == delta_hash:
                return record.body
        return self.manifest.by_delta.get(delta_hash)

    def is_member(self, key: bytes) -> bool:
        """Return whether the records show that `key` is a member: by name, or by the proof in its latest update."""
        latest = self.latest.get(key)
        proof = None if latest is None or latest.guest is not None else latest.proof
        return self.manifest.is_member(key, proof)

    def find_tail_ids(self, prefix: str) -> list[bytes]:
        """Return the sorted ids in the tail that start with the hexadecimal digits `prefix`."""
        lowest = bytes.fromhex(prefix.ljust(ID_DIGITS, "0"))
        highest = bytes.fromhex(prefix.ljust(ID_DIGITS, "f"))
        start = bisect_left(self._sorted_ids, lowest)
        stop = bisect_right(self._sorted_ids, highest)
        return self._sorted_ids[start:stop]

    @cached_property
    def _sorted_ids(self) -> list[bytes]:
        return sorted(self.tail)
