"""Check the CRDT laws for every state type, and check that the law suite detects faulty joins."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from hypothesis import HealthCheck, Phase, find, given, seed, settings
from hypothesis import strategies as st

from spikemesh import crdt
from spikemesh.coordinates import CHUNK_COORDINATES
from spikemesh.crdt import Accumulator, CausalContext, Contribution, RecordSet, Replica, Retraction
from tests.crdt import laws, oracle
from tests.crdt.strategies import AUTHORS, CASES, UNKNOWN_ID, Case, Universe, universes

STATE_TYPES = (CausalContext, RecordSet, Replica)
"""Every type with a `join` method. The CRDT laws are checked for each of them."""

Join = Callable[[Universe, Any, Any], Any]


def test_every_state_type_has_a_strategy() -> None:
    """This also catches a type with a `join` that is missing from `STATE_TYPES`."""
    exported = (getattr(crdt, name) for name in crdt.__all__)
    joinable = {item for item in exported if isinstance(item, type) and hasattr(item, "join")}
    assert joinable == set(STATE_TYPES), "STATE_TYPES must list exactly the types with a join"
    missing = set(STATE_TYPES) - set(CASES)
    assert not missing, f"no law is checked for {missing}: give it a strategy in tests/crdt/strategies.py"


@pytest.mark.parametrize("law", laws.LAWS.values(), ids=laws.LAWS.keys())
@pytest.mark.parametrize("kind", STATE_TYPES, ids=lambda kind: kind.__name__)
def test_law(kind: type, law: Callable[[Case], None]) -> None:
    @settings(max_examples=100)
    @given(CASES[kind])
    def check(case: Case) -> None:
        law(case)

    check()


# The strategy must generate each of these scenarios, or the laws go untested in that scenario.


def _count_records_per_seq(universe: Universe) -> Counter[tuple[bytes, int]]:
    return Counter((record.author, record.seq) for record in universe.records)


def _list_retraction_pairs(universe: Universe) -> list[tuple[Retraction, Contribution]]:
    bodies = {r.id: r.body for r in universe.records if isinstance(r.body, Contribution)}
    unequivocated = [r.body for r in universe.records if _count_records_per_seq(universe)[r.author, r.seq] == 1]
    return [
        (body, bodies[target])
        for body in unequivocated
        if isinstance(body, Retraction)
        for target in body.targets
        if target in bodies and _count_records_per_seq(universe)[bodies[target].author, bodies[target].seq] == 1
    ]


SCENARIOS: dict[str, Callable[[Universe], bool]] = {
    "two records with one seq": lambda u: 2 in _count_records_per_seq(u).values(),
    "three records with one seq": lambda u: max(_count_records_per_seq(u).values(), default=0) >= 3,
    "retracted by its author": lambda u: any(r.author == c.author for r, c in _list_retraction_pairs(u)),
    "retracted by a retractor": lambda u: any(
        r.author != c.author and r.author in u.retractors for r, c in _list_retraction_pairs(u)
    ),
    "retracted by an unauthorized author": lambda u: any(
        r.author != c.author and r.author not in u.retractors for r, c in _list_retraction_pairs(u)
    ),
    "equivocated retraction": lambda u: any(
        isinstance(r.body, Retraction) and _count_records_per_seq(u)[r.author, r.seq] > 1 for r in u.records
    ),
    "an unknown retraction target": lambda u: any(
        isinstance(r.body, Retraction) and UNKNOWN_ID in r.body.targets for r in u.records
    ),
    "a gap in the seqs": lambda u: any((a, 1) not in _count_records_per_seq(u) for a, _ in _count_records_per_seq(u)),
    "seqs out of order": lambda u: any(
        x.author == y.author and x.seq > y.seq for x, y in zip(u.records, u.records[1:], strict=False)
    ),
    "several contributions on one coordinate": lambda u: (
        max(
            Counter(
                i for b in oracle.get_visible(u.records, u.retractors).values() for i in u.values[b.delta_hash]
            ).values(),
            default=0,
        )
        >= 3
    ),
    "a delta across a chunk boundary": lambda u: any(
        min(v, default=0) < CHUNK_COORDINATES <= max(v, default=0) for v in u.values.values()
    ),
}


@pytest.mark.parametrize("scenario", SCENARIOS.values(), ids=SCENARIOS.keys())
def test_strategy_generates_scenario(scenario: Callable[[Universe], bool]) -> None:
    find(universes(), scenario, settings=settings(SELF_TEST, max_examples=2_000, phases=[Phase.generate]))


# Joins with one deliberate bug each. FAULTY_JOINS names a law that must fail for each of them.


def keeps_self(_: Universe, a: Any, b: Any) -> Any:
    return a


def overwrites(_: Universe, a: Any, b: Any) -> Any:
    return b


def keeps_the_greater(_: Universe, a: Any, b: Any) -> Any:
    """Commutative, associative and idempotent, but discards the other operand."""
    return max(a, b, key=laws.dump)


def ignores_extras(_: Universe, a: CausalContext, b: CausalContext) -> CausalContext:
    prefixes = {author: (max(a.prefix(author), b.prefix(author)), frozenset()) for author in a.authors() | b.authors()}
    return CausalContext(prefixes)


def overwrites_logs(_: Universe, a: RecordSet, b: RecordSet) -> RecordSet:
    return RecordSet(a.retractors, {**a.logs, **b.logs})


def drops_equivocations(_: Universe, a: RecordSet, b: RecordSet) -> RecordSet:
    """Keeps one record per sequence number, so replicas agree but an equivocated record stays visible."""
    logs = {author: {seq: slot[:1] for seq, slot in log.items()} for author, log in a.join(b).logs.items()}
    return RecordSet(a.retractors, logs)


def mutates_logs(_: Universe, a: RecordSet, b: RecordSet) -> RecordSet:
    for author, log in b.logs.items():
        a.logs.setdefault(author, {}).update(log)  # type: ignore[attr-defined]
    return a


def keeps_stale_digests(_: Universe, a: RecordSet, b: RecordSet) -> RecordSet:
    result = RecordSet(a.retractors, a.join(b).logs)
    result.log_digests.update({author: a.log_digest(author) for author in a.logs})
    return result


def ignores_retractions(universe: Universe, a: Replica, b: Replica) -> Replica:
    """Joins the record sets correctly, but leaves retracted deltas in the accumulator."""
    records = a.records.join(b.records)
    new_contributions = [c for record_id, c in b.records.visible.items() if record_id not in a.records.visible]
    return Replica(records, a.accumulator.accumulate((universe.delta(c), c.weight) for c in new_contributions))


def drops_retractions(universe: Universe, a: Replica, b: Replica) -> Replica:
    contributions = (r for r in a.records.join(b.records) if isinstance(r.body, Contribution))
    return universe.replica(contributions)


def counts_twice(universe: Universe, a: Replica, b: Replica) -> Replica:
    records = a.records.join(b.records)
    return Replica(records, a.accumulator.accumulate((universe.delta(c), c.weight) for c in b.records.visible.values()))


def adds_accumulators(_: Universe, a: Replica, b: Replica) -> Replica:
    chunks = [(x.values + y.values).tobytes() for x, y in zip(a.accumulator.chunks, b.accumulator.chunks, strict=True)]
    return Replica(a.records.join(b.records), Accumulator.from_bytes(a.accumulator.num_coordinates, chunks))


def adds_in_float(universe: Universe, a: Replica, b: Replica) -> Replica:
    """Accumulates in float32, where rounding makes the result depend on the order."""
    records = a.records.join(b.records)
    total = np.concatenate([chunk.values for chunk in a.accumulator.chunks]).astype(np.float32)
    before, after = a.records.visible, records.visible
    for sign, record_ids in ((1, after.keys() - before.keys()), (-1, before.keys() - after.keys())):
        for record_id in sorted(record_ids):
            body = before[record_id] if sign < 0 else after[record_id]
            delta = universe.delta(body)
            total[delta.indices] += delta.values.astype(np.float32) * np.float32(sign * body.weight)
    integers, size = total.astype(np.int64), CHUNK_COORDINATES
    chunks = [integers[start : start + size].tobytes() for start in range(0, len(integers), size)]
    return Replica(records, Accumulator.from_bytes(len(integers), chunks))


def mutates_operand(universe: Universe, a: Replica, b: Replica) -> Replica:
    """Returns the correct result, but also writes it into the left operand's chunks."""
    result = a.join(b, universe.delta)
    for old, new in zip(a.accumulator.chunks, result.accumulator.chunks, strict=True):
        object.__setattr__(old, "values", new.values)  # The array itself is read-only.
    return result


def returns_mutated_operand(universe: Universe, a: Replica, b: Replica) -> Replica:
    """Joins in place, so a naive commutativity test would compare an object with itself."""
    result = a.join(b, universe.delta)
    object.__setattr__(a, "records", result.records)
    object.__setattr__(a, "accumulator", result.accumulator)
    return a


def drops_new_records(universe: Universe, a: Replica, b: Replica) -> Replica:
    return Replica(a.records, a.join(b, universe.delta).accumulator)


FAULTY_JOINS: list[tuple[type, Join, str]] = [
    *((kind, keeps_self, "commutativity") for kind in STATE_TYPES),
    *((kind, keeps_self, "correctness") for kind in STATE_TYPES),
    *((kind, overwrites, "commutativity") for kind in STATE_TYPES),
    *((kind, overwrites, "identity") for kind in STATE_TYPES),
    *((kind, keeps_the_greater, "monotonicity") for kind in STATE_TYPES),
    (CausalContext, ignores_extras, "idempotency"),
    (RecordSet, overwrites_logs, "commutativity"),
    (RecordSet, drops_equivocations, "monotonicity"),
    (RecordSet, drops_equivocations, "correctness"),
    (RecordSet, mutates_logs, "purity"),
    (RecordSet, keeps_stale_digests, "cache_consistency"),
    (Replica, ignores_retractions, "monotonicity"),
    (Replica, ignores_retractions, "correctness"),
    (Replica, drops_retractions, "idempotency"),
    (Replica, counts_twice, "idempotency"),
    (Replica, adds_accumulators, "idempotency"),
    (Replica, adds_in_float, "associativity"),
    (Replica, adds_in_float, "correctness"),
    (Replica, mutates_operand, "purity"),
    (Replica, returns_mutated_operand, "purity"),
    (Replica, drops_new_records, "monotonicity"),
]

NUM_SEEDS = 10
"""The examples for a seed depend on which other modules are loaded, so each bug gets several seeds."""

SELF_TEST = settings(
    database=None,
    deadline=None,
    max_examples=400,
    phases=[Phase.generate],
    suppress_health_check=list(HealthCheck),
)


@pytest.mark.parametrize(("kind", "faulty_join", "law"), FAULTY_JOINS, ids=lambda part: getattr(part, "__name__", part))
def test_faulty_join_is_caught(kind: type, faulty_join: Join, law: str) -> None:
    @settings(SELF_TEST)
    @given(CASES[kind])
    def check(case: Case) -> None:
        laws.LAWS[law](dataclasses.replace(case, join=faulty_join))

    with pytest.raises(AssertionError):
        for number in range(NUM_SEEDS):
            seed(number)(check)()


def test_faulty_joins_cover_every_law() -> None:
    assert {law for _, _, law in FAULTY_JOINS} == set(laws.LAWS)


@given(st.data())
def test_oracle_agrees_with_the_record_set(data: st.DataObject) -> None:
    universe = data.draw(universes())
    slot = universe.record_set(universe.records)
    assert dict(slot.visible) == oracle.get_visible(universe.records, universe.retractors)
    assert slot.visible == universe.record_set(reversed(universe.records)).visible
    assert all(author in AUTHORS for author in slot.logs)
