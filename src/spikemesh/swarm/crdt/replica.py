"""The replica: one node's copy of a run's shared state, consisting of a record set and an accumulator."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from spikemesh.swarm.crdt.accumulator import Accumulator, Addend
from spikemesh.swarm.crdt.record_set import RecordSet
from spikemesh.swarm.crdt.records import Record, Update

DeltaLoader = Callable[[Update], Addend]
"""A function that returns an update's delta. `Replica` does not check the delta's hash, so the loader must."""

Term = tuple[Update, int]
"""An update and the multiplier of its delta, which is negative if the delta must be subtracted."""


@dataclass(frozen=True)
class Replica:
    """An immutable record set, together with the exact weighted sum of the deltas of its visible updates."""

    records: RecordSet
    accumulator: Accumulator

    def insert(self, records: Iterable[Record], load_delta: DeltaLoader) -> Replica:
        """Return a replica that also contains those of `records` that count, or this replica if there are none."""
        accepted = {record.id: record for record in records if self.records.accepts(record)}
        new = accepted.values()
        if not new:
            return self
        terms = ((load_delta(record.body), record.body.weight) for record in new)
        return Replica(self.records.insert(new), self.accumulator.accumulate(terms))


def find_terms(before: Mapping[bytes, Update], after: Mapping[bytes, Update]) -> list[Term]:
    """Return the terms that turn the sum over `before` into the sum over `after`. Both are keyed by record id."""
    added = [(body, body.weight) for record_id, body in after.items() if record_id not in before]
    removed = [(body, -body.weight) for record_id, body in before.items() if record_id not in after]
    return added + removed
