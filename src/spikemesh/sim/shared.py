"""Intern record sets, so that simulated nodes with equal sets share one object.

This only saves memory and time, because record sets are immutable values. Each node still has its own accumulator, and
still verifies the signatures, deltas and digests of every message.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field

from spikemesh.crdt import Record, RecordSet, Replica

MAX_CACHED = 1024


@dataclass(frozen=True, eq=False)
class RecordSetPool:
    """A cache of recent record sets, keyed by digest and by the insert operation that produced them."""

    _sets: OrderedDict[bytes | tuple[bytes, tuple[bytes, ...]], PooledRecordSet] = field(default_factory=OrderedDict)

    def share(self, replica: Replica) -> Replica:
        """Return a copy of `replica` that uses a pooled record set."""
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
