"""The replica: one node's copy of a run's shared state, consisting of a record set and an accumulator."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import TypeVar

from spikemesh.swarm.crdt.accumulator import Accumulator, Addend
from spikemesh.swarm.crdt.manifest import Manifest
from spikemesh.swarm.crdt.record_set import RecordSet
from spikemesh.swarm.crdt.records import Record, Update

State = TypeVar("State", Manifest, RecordSet)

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
        new = self.records.insert(records)
        if new is self.records:
            return self
        terms = ((load_delta(update), weight) for update, weight in iter_terms(self.records, new))
        return Replica(new, self.accumulator.accumulate(terms))


def iter_terms(before: State, after: State) -> Iterator[Term]:
    """Yield the terms that turn the sum of the visible updates of `before` into that of `after`."""
    for record in after.iter_gained(before):
        yield record.body, record.body.weight
    for record in before.iter_gained(after):
        yield record.body, -record.body.weight
