"""Let simulated nodes that hold the same records share one `RecordSet` object.

A record set is a node's immutable collection of signed records, each of which publishes or retracts weight updates.
Sharing a set saves memory and time, and cannot change any result. Each node still verifies everything that it receives,
and still computes its own sum of the updates (its accumulator).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field

from spikemesh.crdt import Record, RecordSet, Replica

MAX_CACHED = 1024


@dataclass(frozen=True, eq=False)
class RecordSetPool:
    """A cache of recent record sets.

    The cache has two kinds of key. The hash (`digest`) of a set maps to the shared object for that set. A pair
    `(digest, record ids)` maps to the result of inserting those records into the set with that digest.
    """

    _sets: OrderedDict[bytes | tuple[bytes, tuple[bytes, ...]], PooledRecordSet] = field(default_factory=OrderedDict)

    def share(self, replica: Replica) -> Replica:
        """Return a copy of a node's state (`replica`) whose record set is the shared one from this pool."""
        return Replica(self.intern(replica.records), replica.accumulator)

    def intern(self, records: RecordSet) -> PooledRecordSet:
        """Return the pooled set that equals `records`."""
        pooled = self._sets.get(records.digest)
        if pooled is None:
            pooled = PooledRecordSet(records.retractors, records.logs, self)
            vars(pooled).update(vars(records))  # Copy the cached properties too.
            self._cache(records.digest, pooled)
        return pooled

    def insert(self, before: PooledRecordSet, records: list[Record]) -> PooledRecordSet:
        """Return the result of inserting `records` into `before`, from the cache if possible."""
        key = before.digest, tuple(record.id for record in records)
        pooled = self._sets.get(key)
        if pooled is None:
            after = RecordSet.insert(before, records)
            pooled = before if after is before else self.intern(after)
            self._cache(key, pooled)
        return pooled

    def _cache(self, key: bytes | tuple[bytes, tuple[bytes, ...]], pooled: PooledRecordSet) -> None:
        self._sets[key] = pooled
        while len(self._sets) > MAX_CACHED:
            self._sets.popitem(last=False)


@dataclass(frozen=True, eq=False)
class PooledRecordSet(RecordSet):
    """A record set whose inserts are memoized in a pool."""

    pool: RecordSetPool = field(default_factory=RecordSetPool)

    def insert(self, records: Iterable[Record]) -> RecordSet:
        return self.pool.insert(self, list(records))
