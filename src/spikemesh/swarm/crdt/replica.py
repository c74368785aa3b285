"""The replica: one node's copy of a run's shared state, from which it computes the model.

It has three parts, which `insert` keeps consistent. `records` holds the signed updates, and decides which of them are
visible. `accumulator` is the exact integer sum of the weighted deltas of those updates. `fold` is the moving average of
the buffers that they carry.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import groupby, islice
from typing import TypeVar

from spikemesh.swarm.crdt.accumulator import TERMS_PER_PASS, Accumulator, Addend
from spikemesh.swarm.crdt.buffers import EMPTY_FOLD, BufferFold, BufferLoader, Buffers, compute_model_digest
from spikemesh.swarm.crdt.manifest import Manifest
from spikemesh.swarm.crdt.record_set import RecordSet
from spikemesh.swarm.crdt.records import MAX_FRAGMENTS, Record, Update

State = TypeVar("State", Manifest, RecordSet)

DeltaLoader = Callable[[Update], Addend]
"""A function that returns an update's delta. `Replica` does not check the delta's hash, so the loader must."""

Term = tuple[Update, int]
"""An update and the multiplier of its delta, which is negative if the delta must be subtracted."""


@dataclass(frozen=True)
class Replica:
    """An immutable record set, together with the exact weighted sum and the buffers of its visible updates."""

    records: RecordSet
    accumulator: Accumulator
    fold: BufferFold = EMPTY_FOLD

    @property
    def buffers(self) -> Buffers:
        return self.fold.result

    @property
    def digest(self) -> bytes:
        """The 32-byte hash of the model. Replicas of one run with equal digests have the same weights and buffers."""
        return compute_model_digest(self.accumulator.digest, self.buffers)

    def insert(
        self, records: Iterable[Record], load_delta: DeltaLoader, load_buffers: BufferLoader | None = None
    ) -> Replica:
        """Return a replica that also contains those of `records` that count, or this replica if there are none.

        A run with buffers needs `load_buffers`, which may be called for any update of the tail.
        """
        new = self.records.insert(records)
        if new is self.records:
            return self
        accumulator = add_terms(self.accumulator, iter_terms(self.records, new), load_delta)
        fold = self.fold if load_buffers is None else self.fold.with_updates(new.unsealed.values(), load_buffers)
        return Replica(new, accumulator, fold)


def iter_terms(before: State, after: State) -> Iterator[Term]:
    """Yield the terms that turn the sum of the visible updates of `before` into the sum for `after`.

    An update can also stop counting, for example after a ban. Its share changes when a rival branch arrives.
    """
    for record in after.iter_changed(before):
        old = before.find_visible(record.id)
        change = record.weight if old is None else record.weight - old.weight
        if change:
            yield record.body, change
    for record in before.iter_gained(after):
        if record.weight:
            yield record.body, -record.weight


def batch_terms(terms: Iterable[Term]) -> Iterator[list[Term]]:
    """Yield `terms` in batches for one pass over the accumulator each.

    A batch has the aggregates of one fragment, so that its pass reads and writes only that fragment's chunks.
    """
    remaining = iter(terms)
    while window := list(islice(remaining, MAX_FRAGMENTS * TERMS_PER_PASS)):
        window.sort(key=_get_fragment)
        for _, same_fragment in groupby(window, key=_get_fragment):
            while batch := list(islice(same_fragment, TERMS_PER_PASS)):
                yield batch


def _get_fragment(term: Term) -> int:
    update, _ = term
    return update.fragment


def add_terms(total: Accumulator, terms: Iterable[Term], load_delta: DeltaLoader) -> Accumulator:
    """Return `total` plus the weighted deltas of `terms`."""
    for batch in batch_terms(terms):
        total = total.accumulate((load_delta(update), weight) for update, weight in batch)
    return total
