"""The replica: one node's copy of a run's shared state, consisting of a record set and an accumulator.

A *record* is a signed contribution, which adds a weight update (a *delta*), or a signed retraction, which removes
contributions. A contribution is *visible* if it counts toward the model. A retracted contribution, for example, is not
visible. The *accumulator* is the exact integer sum of the deltas of all visible contributions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain

from spikemesh.crdt.accumulator import MAX_CONTRIBUTIONS, Accumulator, Addend
from spikemesh.crdt.orset import RecordSet, diff_keys
from spikemesh.crdt.records import Contribution, Record
from spikemesh.errors import AccumulatorFull

DeltaLoader = Callable[[Contribution], Addend]
"""A function that returns a contribution's delta. `Replica` does not check the delta's hash, so the loader must."""


@dataclass(frozen=True)
class Replica:
    """An immutable record set, together with the weighted sum of its visible contributions.

    Every method preserves the invariant that `accumulator` is exactly that sum.
    """

    records: RecordSet
    accumulator: Accumulator

    @classmethod
    def empty(cls, num_coordinates: int, retractors: frozenset[bytes] = frozenset()) -> Replica:
        """Create a replica without records. `retractors` are the keys that may retract anyone's contribution."""
        return cls(RecordSet(retractors), Accumulator.zero(num_coordinates))

    @classmethod
    def restore(
        cls,
        records: RecordSet,
        accumulator: Accumulator,
        accumulated_ids: frozenset[bytes],
        load_delta: DeltaLoader,
        history: Iterable[Record] = (),
    ) -> Replica:
        """Rebuild a replica from its records and an accumulator that was saved earlier.

        Args:
            records: The current record set.
            accumulator: The saved accumulator, which may be older than `records`.
            accumulated_ids: Record ids of the contributions in the saved accumulator.
            load_delta: Loads the deltas that must be added or subtracted.
            history: Every record that was ever inserted, including those that the record set later dropped. (The set
                keeps at most two records per author and sequence number.) The saved accumulator may still include a
                dropped contribution, and subtracting that contribution requires its record.

        Raises:
            ValueError: If an accumulated contribution is in neither `records` nor `history`.
        """
        all_records = chain(records, history)
        before = {r.id: r.body for r in all_records if r.id in accumulated_ids and isinstance(r.body, Contribution)}
        if len(before) != len(accumulated_ids):
            num_missing = len(accumulated_ids) - len(before)
            raise ValueError(f"the accumulator has {num_missing} contributions that are not in the records")
        return cls(records, accumulator.accumulate(_iter_terms(before, records.visible, load_delta)))

    def insert(self, records: Iterable[Record], load_delta: DeltaLoader) -> Replica:
        """Return a replica that also contains `records`, with the accumulator updated to match."""
        return self.advance_to(self.records.insert(records), load_delta)

    def join(self, other: Replica, load_delta: DeltaLoader) -> Replica:
        """Return a replica with the records of both replicas, without modifying either.

        The new accumulator is computed from one of the two existing accumulators, whichever needs fewer deltas added or
        subtracted. For example, if `other` already has almost all records, only the deltas that `other` lacks are
        loaded. The arithmetic is exact, so the choice does not affect the result.

        Raises:
            ValueError: If the replicas belong to different runs.
        """
        if self.accumulator.num_coordinates != other.accumulator.num_coordinates:
            raise ValueError(
                "cannot join replicas of different runs: their accumulators have "
                f"{self.accumulator.num_coordinates} and {other.accumulator.num_coordinates} coordinates"
            )
        records = self.records.join(other.records)
        closest = min((self, other), key=lambda side: _count_differences(side.records.visible, records.visible))
        return closest.advance_to(records, load_delta)

    def advance_to(self, records: RecordSet, load_delta: DeltaLoader) -> Replica:
        """Return the replica for `records`, which must be a superset of this replica's records.

        Only the deltas of contributions whose visibility changed are loaded.

        Raises:
            AccumulatorFull: If more than `MAX_CONTRIBUTIONS` contributions would be visible.
        """
        if records is self.records:
            return self
        if len(records.visible) > MAX_CONTRIBUTIONS:
            raise AccumulatorFull(
                f"This run has reached its limit of {MAX_CONTRIBUTIONS} contributions. The trained model is intact. "
                "To continue training, create a new run that starts from this model."
            )
        terms = _iter_terms(self.records.visible, records.visible, load_delta)
        return Replica(records, self.accumulator.accumulate(terms))


def _iter_terms(
    before: Mapping[bytes, Contribution], after: Mapping[bytes, Contribution], load_delta: DeltaLoader
) -> Iterator[tuple[Addend, int]]:
    """Yield the `(delta, weight)` terms that turn the sum over `before` into the sum over `after`."""
    added_ids, removed_ids = diff_keys(before, after)
    for record_id in added_ids:
        yield load_delta(after[record_id]), after[record_id].weight
    for record_id in removed_ids:
        yield load_delta(before[record_id]), -before[record_id].weight


def _count_differences(before: Mapping[bytes, Contribution], after: Mapping[bytes, Contribution]) -> int:
    return sum(map(len, diff_keys(before, after)))
