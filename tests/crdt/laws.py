"""The laws that a CRDT join must obey. Each checks a `Case`: three states and the join under test.

Each join gets deep copies of its operands, and states are compared by serializing their primary data. A join that
mutates an operand, or a stale cached digest, therefore cannot make two different states look equal.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from spikemesh.crdt import Accumulator, CausalContext, Record, RecordSet, Replica
from tests.crdt import oracle
from tests.crdt.strategies import Case, Universe


def dump(state: Any) -> bytes:
    """Serialize the complete state canonically, without reading any cached digest."""
    return msgspec.msgpack.encode(_to_builtins(state))


def _to_builtins(state: Any) -> Any:
    match state:
        case CausalContext():
            return [[author, prefix, sorted(extras)] for author, (prefix, extras) in sorted(state._seen.items())]
        case RecordSet():
            logs = [
                [author, [[seq, [_to_builtins(record) for record in slot]] for seq, slot in sorted(log.items())]]
                for author, log in sorted(state.logs.items())
            ]
            return [sorted(state.retractors), logs]
        case Record():
            return [state.id, msgspec.msgpack.encode(state.body), state.wire]
        case Accumulator():
            return [state.num_coordinates, [chunk.values.astype("<i8").tobytes() for chunk in state.chunks]]
        case Replica():
            return [_to_builtins(state.records), _to_builtins(state.accumulator)]
        case _:
            raise TypeError(f"the law suite cannot serialize the state type {type(state).__name__}")


def copy_uncached(state: Any) -> Any:
    """Return a deep copy of `state` without its cached values."""
    match state:
        case RecordSet():
            return RecordSet(state.retractors, copy.deepcopy(dict(state.logs)))
        case Accumulator():
            return Accumulator.from_bytes(state.num_coordinates, [chunk.to_bytes() for chunk in state.chunks])
        case Replica():
            return Replica(copy_uncached(state.records), copy_uncached(state.accumulator))
        case _:
            return copy.deepcopy(state)


def join_copies(case: Case, a: Any, b: Any) -> Any:
    return case.join(case.universe, copy_uncached(a), copy_uncached(b))


def is_identical(a: Any, b: Any) -> bool:
    """Return whether two states are bit-identical, and assert that `==` agrees."""
    is_bit_equal = dump(a) == dump(b)
    assert (a == b) is is_bit_equal, "== disagrees with the bitwise comparison"
    return is_bit_equal


def commutativity(case: Case) -> None:
    a, b, _ = case.states
    assert is_identical(join_copies(case, a, b), join_copies(case, b, a)), "a ∨ b is not b ∨ a"


def associativity(case: Case) -> None:
    a, b, c = case.states
    left, right = join_copies(case, join_copies(case, a, b), c), join_copies(case, a, join_copies(case, b, c))
    assert is_identical(left, right), "(a ∨ b) ∨ c is not a ∨ (b ∨ c)"


def idempotency(case: Case) -> None:
    a, b, _ = case.states
    assert is_identical(join_copies(case, a, a), a), "a ∨ a is not a"
    once = join_copies(case, a, b)
    assert is_identical(join_copies(case, once, b), once), "the same state joined twice counts twice"


def monotonicity(case: Case) -> None:
    """The join is an upper bound of both operands, in the lattice order and as a set of observations."""
    a, b, _ = case.states
    upper_bound = join_copies(case, a, b)
    for operand in (a, b):
        assert is_identical(join_copies(case, operand, upper_bound), upper_bound), "an operand is not below the join"
        assert get_observed_set(operand) <= get_observed_set(upper_bound), "the join lost an observation"
        if type(operand).__le__ is not object.__le__:
            assert operand <= upper_bound, "<= does not agree with the join"


def identity(case: Case) -> None:
    a, _, _ = case.states
    assert is_identical(join_copies(case, a, case.identity), a), "a ∨ empty is not a"
    assert is_identical(join_copies(case, case.identity, a), a), "empty ∨ a is not a"


def purity(case: Case) -> None:
    a, b = copy_uncached(case.states[0]), copy_uncached(case.states[1])
    before = dump(a), dump(b)
    result = case.join(case.universe, a, b)
    assert (dump(a), dump(b)) == before, "the join changed an operand"
    after = dump(result)
    case.join(case.universe, result, copy_uncached(case.states[2]))
    assert (dump(a), dump(b), dump(result)) == (*before, after), "a second join changed an earlier state"


def cache_consistency(case: Case) -> None:
    """Digests and other cached values equal those of a state rebuilt from the same data."""
    a, b, c = case.states
    for operand in (a, b, c):
        get_derived_values(operand)  # Fill the caches, which a join may copy to its result.
    once = case.join(case.universe, a, b)
    for state in (a, b, once, case.join(case.universe, once, c)):
        assert get_derived_values(state) == get_derived_values(copy_uncached(state)), "a cached value is stale"


def correctness(case: Case) -> None:
    """The join equals the union of both operands, as computed by the oracle."""
    a, b, _ = case.states
    assert_is_union(case.universe, join_copies(case, a, b), a, b)


LAWS: Mapping[str, Callable[[Case], None]] = {
    law.__name__: law
    for law in (
        commutativity,
        associativity,
        idempotency,
        monotonicity,
        identity,
        purity,
        cache_consistency,
        correctness,
    )
}


def get_observed_set(state: Any) -> set[Any]:
    """Return what a state must never lose: the sequence numbers seen, and which were equivocated."""
    match state:
        case CausalContext():
            return {
                (author, seq)
                for author, (prefix, extras) in state._seen.items()
                for seq in {*range(1, prefix + 1), *extras}
            }
        case RecordSet():
            return {
                (author, seq, count)
                for author, log in state.logs.items()
                for seq, slot in log.items()
                for count in range(1, len(slot) + 1)
            }
        case Replica():
            return get_observed_set(state.records)
        case _:
            raise TypeError(f"the law suite has no partial order for the state type {type(state).__name__}")


def get_derived_values(state: Any) -> Any:
    match state:
        case RecordSet():
            return (
                state.digest,
                state.context,
                dict(state.visible),
                sorted(r.id for g in state.equivocations for r in g),
            )
        case Replica():
            return (
                get_derived_values(state.records),
                state.accumulator.digest,
                [chunk.digest for chunk in state.accumulator.chunks],
            )
        case _:
            return state


def assert_is_union(universe: Universe, state: Any, *parts: Any) -> None:
    """Assert that `state` is exactly the union of the records or sequence numbers in `parts`."""
    if isinstance(state, CausalContext):
        assert get_observed_set(state) == set().union(*(get_observed_set(part) for part in parts)), (
            "wrong set of sequence numbers"
        )
        return
    sets = [part.records if isinstance(part, Replica) else part for part in parts]
    all_records = [record for part in sets for record in part]
    records = state.records if isinstance(state, Replica) else state
    assert {record.id for record in records} == oracle.get_retained_ids(all_records), "wrong set of records"
    assert dict(records.visible) == oracle.get_visible(all_records, universe.retractors), (
        "wrong set of visible contributions"
    )
    if isinstance(state, Replica):
        assert_accumulator_matches(universe, state)


def assert_accumulator_matches(universe: Universe, replica: Replica) -> None:
    """Assert that the accumulator equals the oracle's sum of the visible contributions."""
    values = [value for chunk in replica.accumulator.chunks for value in chunk.values.tolist()]
    assert values == oracle.compute_sum(universe, replica.records), "the accumulator does not match the records"
