"""Check that a replica is bit-identical for every order of arrival, and that its arithmetic is exact."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
import pytest

from spikemesh.coordinates import CHUNK_COORDINATES
from spikemesh.crdt import (
    FIXED_POINT_BITS,
    WEIGHT_ONE,
    Accumulator,
    CausalContext,
    ContextEntry,
    Contribution,
    Delta,
    Record,
    RecordSet,
    Replica,
)
from spikemesh.crdt.accumulator import MAX_CONTRIBUTIONS
from tests.crdt import laws, oracle
from tests.crdt.strategies import (
    AUTHORS,
    MAX_VALUE,
    UNKNOWN_ID,
    Universe,
    delta_hash,
    make_contribution,
    make_delta,
    make_retraction,
)

NUM_ORDERS = 1_000
FOUNDER, HONEST, EQUIVOCATOR, OUTSIDER = AUTHORS


def build_universe(num_coordinates: int, *, seed: int = 7) -> Universe:
    """Build a fixed universe with gaps, equivocations, and authorized and unauthorized retractions."""
    rng = random.Random(seed)
    values: dict[bytes, dict[int, int]] = {}

    def add(author: bytes, seq: int) -> Record:
        indices = [*rng.sample(range(num_coordinates), 12), 0, num_coordinates - 1, num_coordinates // 2]
        vector = {index: rng.choice([rng.randint(-MAX_VALUE, MAX_VALUE), MAX_VALUE, -MAX_VALUE]) for index in indices}
        values[delta_hash(vector)] = vector
        return make_contribution(author, seq, rng.randint(1, WEIGHT_ONE), delta_hash(vector))

    founder = [add(FOUNDER, seq) for seq in range(1, 6)]
    honest = [add(HONEST, seq) for seq in (1, 2, 3, 5, 8, 9)]
    equivocator = [add(EQUIVOCATOR, seq) for seq in (1, 2, 2, 3, 3, 3, 4)]
    outsider = [add(OUTSIDER, seq) for seq in (7, 1, 3)]
    conflicting_retractions = [
        make_retraction(EQUIVOCATOR, 5, (equivocator[0].id,)),
        make_retraction(EQUIVOCATOR, 5, (equivocator[0].id, UNKNOWN_ID)),
    ]
    retractions = [
        make_retraction(HONEST, 10, (honest[1].id,)),
        make_retraction(FOUNDER, 6, (honest[2].id, equivocator[1].id, UNKNOWN_ID)),
        make_retraction(OUTSIDER, 8, (honest[3].id, founder[0].id)),
        make_retraction(EQUIVOCATOR, 6, (equivocator[6].id,)),
        make_retraction(FOUNDER, 7, (honest[1].id,)),
        *conflicting_retractions,
    ]
    records = (*founder, *honest, *equivocator, *outsider, *retractions)
    return Universe(num_coordinates, frozenset((FOUNDER,)), records, values)


def split_into_batches(rng: random.Random, records: Sequence[Record]) -> list[list[Record]]:
    """Shuffle the records, duplicate a few, and split them into batches of random size."""
    order = [*records, *rng.choices(records, k=rng.randrange(1, 12))]
    rng.shuffle(order)
    parts = []
    while order:
        size = rng.randint(1, 9)
        parts.append(order[:size])
        order = order[size:]
    return parts


@dataclass
class Node:
    """A replica and its simulated disk, which holds every inserted record and an earlier accumulator."""

    universe: Universe
    replica: Replica
    saved: Replica
    history: list[Record] = field(default_factory=list)

    def insert(self, records: Sequence[Record]) -> None:
        self.history.extend(records)
        self.replica = self.replica.insert(records, self.universe.delta)

    def join(self, other: Replica) -> None:
        self.history.extend(other.records)
        self.replica = self.replica.join(other, self.universe.delta)

    def restart(self) -> None:
        chunks = [chunk.to_bytes() for chunk in self.saved.accumulator.chunks]
        accumulator = Accumulator.from_bytes(self.universe.num_coordinates, chunks)
        accumulated = frozenset(self.saved.records.visible)
        records = self.universe.record_set(self.history)
        self.replica = Replica.restore(records, accumulator, accumulated, self.universe.delta, history=self.history)


def random_history(universe: Universe, rng: random.Random) -> Replica:
    """Insert batches at random nodes, restart nodes at random, and join all replicas in random order."""
    empty = universe.replica(())
    nodes = [Node(universe, empty, empty) for _ in range(rng.randint(1, 4))]
    for batch in split_into_batches(rng, universe.records):
        node = rng.choice(nodes)
        node.insert(batch)
        match rng.randrange(6):
            case 0:
                node.saved = node.replica
            case 1:
                node.restart()
            case 2:
                node.join(rng.choice(nodes).replica)
    replicas = [node.replica for node in nodes]
    while len(replicas) > 1:
        left, right = (replicas.pop(rng.randrange(len(replicas))) for _ in range(2))
        replicas.append(left.join(right, universe.delta))
    return replicas[0]


def test_digests_are_independent_of_order() -> None:
    universe = build_universe(300)
    expected = universe.replica(universe.records)
    laws.assert_is_union(universe, expected, universe.record_set(universe.records))
    for seed in range(NUM_ORDERS):
        result = random_history(universe, random.Random(seed))
        assert (result.records.digest, result.accumulator.digest) == (
            expected.records.digest,
            expected.accumulator.digest,
        ), seed
        if seed % 50 == 0:
            assert laws.dump(result) == laws.dump(expected), seed


def test_orders_across_a_chunk_boundary() -> None:
    universe = build_universe(CHUNK_COORDINATES + 37)
    expected = laws.dump(universe.replica(universe.records))
    for seed in range(20):
        assert laws.dump(random_history(universe, random.Random(seed))) == expected, seed


def test_retraction_exactly_undoes_contribution() -> None:
    """After a retraction, the accumulator is as if the contribution had never existed."""
    universe = build_universe(300)
    replica = universe.replica(universe.records)
    for number, (record_id, body) in enumerate(sorted(replica.records.visible.items())):
        removal = make_retraction(body.author, 100 + number, (record_id,))
        baseline = universe.replica(record for record in universe.records if record.id != record_id)
        for order in ([*universe.records, removal], [removal, *universe.records], [*universe.records[::-1], removal]):
            state = universe.replica(order)
            assert state.accumulator.digest == baseline.accumulator.digest
            assert laws.dump(state.accumulator) == laws.dump(baseline.accumulator)
            assert state.records != baseline.records, "the record set must keep the retracted record"


def test_retracting_everything_gives_zero() -> None:
    universe = build_universe(300)
    replica = universe.replica(universe.records)
    replica = replica.insert([make_retraction(FOUNDER, 900, tuple(replica.records.visible))], universe.delta)
    assert replica.records.visible == {}
    assert replica.accumulator == Accumulator.zero(300)


def test_ordinary_author_retracts_only_own_contributions() -> None:
    universe = build_universe(300)
    before = universe.replica(universe.records)
    after = before.insert([make_retraction(OUTSIDER, 900, tuple(r.id for r in universe.records))], universe.delta)
    own = {record_id for record_id, body in before.records.visible.items() if body.author == OUTSIDER}
    assert own
    assert before.records.visible.keys() - after.records.visible.keys() == own


def test_equivocation_does_not_undo_retraction() -> None:
    universe = build_universe(300)
    target = next(
        record_id
        for record_id, body in universe.replica(universe.records).records.visible.items()
        if body.author == HONEST
    )
    one, two = make_retraction(HONEST, 50, (target,)), make_retraction(HONEST, 50, (target, UNKNOWN_ID))
    before = universe.replica(universe.records)
    retracted = before.insert([one], universe.delta)
    assert target not in retracted.records.visible
    other = make_contribution(HONEST, 50, 1, sorted(universe.values)[0])
    after_equivocation = retracted.insert([other], universe.delta)
    assert (
        after_equivocation.records.visible == retracted.records.visible
        and after_equivocation.accumulator == retracted.accumulator
    )
    for first in (retracted, after_equivocation):
        after_ban = first.insert([two], universe.delta)
        others = {record_id for record_id, body in before.records.visible.items() if body.author != HONEST}
        assert after_ban.records.visible.keys() == others


def test_late_record_gives_same_state() -> None:
    """No record is too old to merge, because nothing is ever rounded or compacted."""
    universe = build_universe(300)
    expected = universe.replica(universe.records)
    for straggler in universe.records:
        rest = [record for record in universe.records if record.id != straggler.id]
        late = universe.replica(rest).insert([straggler], universe.delta)
        assert laws.dump(late) == laws.dump(expected)


def test_equivocation_keeps_two_smallest_ids() -> None:
    """Of four records with one sequence number, every order of arrival keeps the same two."""
    values = {delta_hash({i: 1}): {i: 1} for i in range(4)}
    conflicting = [make_contribution(EQUIVOCATOR, 1, 1, name) for name in values]
    universe = Universe(97, frozenset(), tuple(conflicting), values)
    smallest = sorted(record.id for record in conflicting)[:2]
    for seed in range(50):
        order = random.Random(seed).sample(conflicting, k=len(conflicting))
        state = universe.replica(order)
        assert [record.id for record in state.records] == smallest
        assert state.accumulator == Accumulator.zero(97)
        assert len(state.records.equivocations) == 1


def test_join_starts_from_closer_accumulator() -> None:
    """Joining a snapshot loads only the deltas that it lacks, whichever operand it is."""
    universe = build_universe(300)
    snapshot = universe.replica(universe.records)
    late = next(record_id for record_id in snapshot.records.visible)
    joining_node = universe.replica(record for record in universe.records if record.id == late)
    peer = universe.replica(record for record in universe.records if record.id != late)
    for a, b in ((joining_node, peer), (peer, joining_node)):
        loaded_bodies: list[Contribution] = []

        def load_delta(body: Contribution, loaded_bodies: list[Contribution] = loaded_bodies) -> Delta:
            loaded_bodies.append(body)
            return universe.delta(body)

        assert a.join(b, load_delta) == snapshot
        assert loaded_bodies == [snapshot.records.visible[late]]


def test_restore_after_accumulated_record_was_evicted() -> None:
    """Two conflicting records with smaller ids evict one that the saved accumulator includes."""
    values = {delta_hash({i: 1}): {i: 1} for i in range(3)}
    first, second, accumulated = sorted(
        (make_contribution(EQUIVOCATOR, 1, 1, name) for name in values), key=lambda record: record.id
    )
    universe = Universe(97, frozenset(), (first, second, accumulated), values)
    node = Node(universe, universe.replica(()), universe.replica(()))
    node.insert([accumulated])
    node.saved = node.replica
    node.insert([first, second])
    assert accumulated not in node.replica.records
    node.restart()
    assert node.replica == universe.replica([first, second])
    assert node.replica.accumulator == Accumulator.zero(97)


def test_restore_rejects_accumulator_with_unknown_records() -> None:
    universe = build_universe(300)
    replica = universe.replica(universe.records)
    with pytest.raises(ValueError, match="1 contributions that are not in the records"):
        Replica.restore(
            replica.records, replica.accumulator, frozenset((*replica.records.visible, UNKNOWN_ID)), universe.delta
        )


def test_replicas_of_different_runs_do_not_join() -> None:
    universe = build_universe(300)
    with pytest.raises(ValueError, match="retractors"):
        RecordSet(frozenset((FOUNDER,))).join(RecordSet())
    for a, b in ((300, 301), (301, 300)):
        with pytest.raises(ValueError, match="coordinates"):
            Replica.empty(a).join(Replica.empty(b), universe.delta)


# Numeric range: values are never clipped and never overflow.


def test_accumulator_cannot_overflow() -> None:
    """Adding the largest weight times the largest value 2**20 times needs 59 of the 63 bits."""
    assert WEIGHT_ONE == 1 << 12
    assert MAX_CONTRIBUTIONS == 1 << 20
    assert MAX_VALUE == (1 << FIXED_POINT_BITS) - 1
    assert MAX_CONTRIBUTIONS * WEIGHT_ONE * MAX_VALUE < 1 << 59


@pytest.mark.parametrize("sign", [1, -1])
def test_accumulator_is_exact_at_the_limit(sign: int) -> None:
    """Start from the sum of 2**20 - 1 extreme contributions, then add and remove one more."""
    term = sign * WEIGHT_ONE * MAX_VALUE
    almost = (MAX_CONTRIBUTIONS - 1) * term
    accumulator = Accumulator.from_bytes(3, [np.array([almost, 0, -almost], np.int64).tobytes()])
    last = make_delta(3, {0: sign * MAX_VALUE, 2: -sign * MAX_VALUE})
    full = accumulator.accumulate([(last, WEIGHT_ONE)])
    assert full.chunks[0].values.tolist() == [MAX_CONTRIBUTIONS * term, 0, -MAX_CONTRIBUTIONS * term]
    assert max(map(abs, full.chunks[0].values.tolist())) < 1 << 59
    assert full.accumulate([(last, -WEIGHT_ONE)]) == accumulator


def test_many_extreme_additions_are_exact() -> None:
    extreme = make_delta(2, {0: MAX_VALUE, 1: -MAX_VALUE})
    accumulator, num_additions = Accumulator.zero(2), 2_000
    for _ in range(num_additions):
        accumulator = accumulator.accumulate([(extreme, WEIGHT_ONE)])
    assert accumulator.chunks[0].values.tolist() == [
        num_additions * WEIGHT_ONE * MAX_VALUE,
        -num_additions * WEIGHT_ONE * MAX_VALUE,
    ]
    assert accumulator == Accumulator.zero(2).accumulate([(extreme, WEIGHT_ONE)] * num_additions)


@pytest.mark.parametrize("weight", [0, WEIGHT_ONE + 1, -WEIGHT_ONE - 1, 1 << 40])
def test_accumulate_rejects_out_of_range_weight(weight: int) -> None:
    with pytest.raises(ValueError, match="weight"):
        Accumulator.zero(2).accumulate([(make_delta(2, {0: 1}), weight)])


@pytest.mark.parametrize("value", [MAX_VALUE + 1, -MAX_VALUE - 1, (1 << 31) - 1, -(1 << 31)])
def test_delta_rejects_out_of_range_value(value: int) -> None:
    with pytest.raises(ValueError, match="27 bits"):
        make_delta(2, {0: value})


@pytest.mark.parametrize(
    ("indices", "values", "reason"),
    [
        ([-1], [1], "must lie in"),
        ([4], [1], "must lie in"),
        ([1, 1], [1, 1], "ascending"),
        ([2, 1], [1, 1], "ascending"),
        ([1, 2], [1], "equally long"),
    ],
)
def test_delta_rejects_malformed_arrays(indices: list[int], values: list[int], reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        Delta(4, np.array(indices, np.int64), np.array(values, np.int32))
    with pytest.raises(ValueError, match="int64 indices and int32 values"):
        Delta(4, np.array([1], np.int32), np.array([1], np.int32))


def test_accumulator_rejects_mismatched_sizes() -> None:
    with pytest.raises(ValueError, match="coordinates, but the accumulator has"):
        Accumulator.zero(3).accumulate([(make_delta(2, {0: 1}), 1)])
    for num_coordinates, sizes in ((3, [2]), (3, [3, 1]), (3, []), (CHUNK_COORDINATES + 1, [CHUNK_COORDINATES])):
        with pytest.raises(ValueError, match="expected chunks"):
            Accumulator.from_bytes(num_coordinates, [bytes(8 * size) for size in sizes])
    with pytest.raises(ValueError):
        Accumulator.from_bytes(1, [bytes(7)])
    for num_coordinates in (0, -1):
        with pytest.raises(ValueError, match="at least one coordinate"):
            Accumulator.zero(num_coordinates)
        with pytest.raises(ValueError, match="at least one coordinate"):
            Accumulator.from_bytes(num_coordinates, [])


def test_accumulate_shares_untouched_chunks() -> None:
    """Only touched chunks are copied, and the original accumulator is unchanged."""
    before = Accumulator.zero(3 * CHUNK_COORDINATES)
    after = before.accumulate([(make_delta(3 * CHUNK_COORDINATES, {CHUNK_COORDINATES: 1}), 5)])
    assert [a is b for a, b in zip(before.chunks, after.chunks, strict=True)] == [True, False, True]
    assert before == Accumulator.zero(3 * CHUNK_COORDINATES)
    with pytest.raises(ValueError, match="read-only"):
        after.chunks[1].values[0] = 1
    assert after.accumulate([]) is after


def test_materialize_rounds_once() -> None:
    """The accumulator is scaled by a power of two, so small cases are exact in float32."""
    accumulator = Accumulator.zero(3).accumulate([(make_delta(3, {0: 1 << 20, 2: -(1 << 20)}), WEIGHT_ONE)])
    weights = accumulator.materialize(np.array([1.0, 2.0, 0.25], np.float32), -22)
    assert weights.dtype == np.float32
    assert weights.tolist() == [1.25, 2.0, 0.0]
    with pytest.raises(ValueError, match="3 elements"):
        accumulator.materialize(np.zeros(2, np.float32), -22)


# Equality does not depend on how a value was constructed.


def test_context_has_canonical_form() -> None:
    """Empty entries are ignored, and repeated authors are merged."""
    assert CausalContext.from_entries([ContextEntry(HONEST, 0)]) == CausalContext()
    assert CausalContext.from_entries([ContextEntry(HONEST, 0)]).authors() == frozenset()
    conflicting_retractions = CausalContext.from_entries([ContextEntry(HONEST, 2), ContextEntry(HONEST, 0, (3, 7))])
    assert conflicting_retractions == CausalContext.from_entries([ContextEntry(HONEST, 3, (7,))])
    assert conflicting_retractions.entries() == (ContextEntry(HONEST, 3, (7,)),)
    assert (
        conflicting_retractions.prefix(HONEST),
        conflicting_retractions.last_seq(HONEST),
        conflicting_retractions.last_seq(EQUIVOCATOR),
    ) == (3, 7, 0)
    assert [seq for seq in range(9) if (HONEST, seq) in conflicting_retractions] == [1, 2, 3, 7]
    assert CausalContext.from_entries(conflicting_retractions.entries()) == conflicting_retractions
    assert not CausalContext.from_entries([ContextEntry(HONEST, 4)]) <= conflicting_retractions


def test_records_with_same_id_are_one_record() -> None:
    """Records are compared by id, so different wire bytes alone are not an equivocation."""
    universe = build_universe(300)
    record = universe.records[0]
    other = Record(record.id, record.body, record.wire + b"another signature")
    state = universe.record_set([record])
    assert state.insert([other]) is state
    assert state.digest == universe.record_set([other]).digest


def test_oracle_matches_hand_computed_sum() -> None:
    one, two = {0: 3, 1: -2}, {1: 5}
    values = {delta_hash(v): v for v in (one, two)}
    records = (
        make_contribution(HONEST, 1, 10, delta_hash(one)),
        make_contribution(EQUIVOCATOR, 4, 4096, delta_hash(two)),
    )
    universe = Universe(3, frozenset(), records, values)
    assert oracle.compute_sum(universe, records) == [30, 20_460, 0]
    laws.assert_accumulator_matches(universe, universe.replica(records))
