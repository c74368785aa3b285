"""Check that the accumulator's arithmetic is exact, in any order and in every implementation."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.swarm.codec import encode_delta, read_delta
from spikemesh.swarm.crdt import WEIGHT_ONE, Accumulator, ArrayChunk
from spikemesh.utils.coordinates import CHUNK_COORDINATES
from testbed.deltas import Delta
from tests.kernels.implementations import ALL, using
from tests.swarm.codec.examples import random_delta
from tests.swarm.crdt.builders import MAX_VALUE, make_delta

SIZE = CHUNK_COORDINATES + 64
INT64_MAX = (1 << 63) - 1
INT64_MIN = -(1 << 63)

# Most indices are at the ends of the chunks, so that deltas overlap.
INDICES = st.sampled_from([0, CHUNK_COORDINATES - 1, CHUNK_COORDINATES, SIZE - 1]) | st.integers(0, SIZE - 1)
VALUES = st.sampled_from([-MAX_VALUE, MAX_VALUE]) | st.integers(-MAX_VALUE, MAX_VALUE)
DELTAS = st.dictionaries(INDICES, VALUES, max_size=4).map(lambda values: make_delta(SIZE, values))
WEIGHTS = st.sampled_from([-WEIGHT_ONE, WEIGHT_ONE]) | st.integers(-WEIGHT_ONE, WEIGHT_ONE).filter(bool)
"""A negative weight removes an update."""

TERMS = st.lists(st.tuples(DELTAS, WEIGHTS), max_size=6)
INITIAL_VALUES = st.sampled_from([0, INT64_MAX, INT64_MIN])
"""From the ends of the range, half of all sums wrap around."""


def wrap(value: int) -> int:
    return (value - INT64_MIN) % (1 << 64) + INT64_MIN


def from_values(values: np.ndarray) -> Accumulator:
    starts = range(0, len(values), CHUNK_COORDINATES)
    return Accumulator(len(values), tuple(ArrayChunk(values[n : n + CHUNK_COORDINATES].copy()) for n in starts))


@given(INITIAL_VALUES, TERMS, st.data())
def test_any_order_and_grouping_gives_the_sum_of_python_integers(
    initial: int, terms: list[tuple[Delta, int]], data: st.DataObject
) -> None:
    expected = np.full(SIZE, initial, np.int64)
    start = from_values(expected)
    for delta, weight in terms:
        for index, value in zip(delta.indices.tolist(), delta.values.tolist(), strict=True):
            expected[index] = wrap(int(expected[index]) + weight * value)
    shuffled = data.draw(st.permutations(terms))
    split = data.draw(st.integers(0, len(terms)))
    assert start.accumulate(shuffled[:split]).accumulate(shuffled[split:]) == from_values(expected)


@pytest.mark.parametrize("density", [0.01, 1.0])
@pytest.mark.parametrize("implementation", ALL)
def test_encoded_deltas_wrap_around_in_every_implementation(implementation: str, density: float) -> None:
    size = 3000
    rng = np.random.default_rng(0)
    initial = rng.choice(np.array([INT64_MIN, INT64_MAX], np.int64), size)
    with using(implementation):
        delta = read_delta(encode_delta(random_delta(rng, size, density)), num_coordinates=size)
        start = from_values(initial)
        values = Accumulator.zero(size).accumulate([(delta, 1)]).chunks[0].values.tolist()
        exact = [old + WEIGHT_ONE * value for old, value in zip(initial.tolist(), values, strict=True)]
        assert min(exact) < INT64_MIN and max(exact) > INT64_MAX
        result = start.accumulate([(delta, WEIGHT_ONE)])
        assert result.chunks[0].values.tolist() == [*map(wrap, exact)]
        assert result.accumulate([(delta, -WEIGHT_ONE)]) == start


@pytest.mark.parametrize("weight", [0, WEIGHT_ONE + 1, -WEIGHT_ONE - 1, 1 << 40])
def test_accumulate_rejects_out_of_range_weight(weight: int) -> None:
    with pytest.raises(ValueError, match="weight"):
        Accumulator.zero(2).accumulate([(make_delta(2, {0: 1}), weight)])


def test_accumulator_rejects_mismatched_sizes() -> None:
    with pytest.raises(ValueError, match="coordinates, but the accumulator has"):
        Accumulator.zero(3).accumulate([(make_delta(2, {0: 1}), 1)])
    for num_coordinates in (0, -1):
        with pytest.raises(ValueError, match="at least one coordinate"):
            Accumulator.zero(num_coordinates)


def test_materialize_rounds_once() -> None:
    """The accumulator is scaled by a power of two, so small cases are exact in float32."""
    accumulator = Accumulator.zero(3).accumulate([(make_delta(3, {0: 1 << 20, 2: -(1 << 20)}), WEIGHT_ONE)])
    weights = accumulator.materialize(np.array([1.0, 2.0, 0.25], np.float32), -22)
    assert weights.dtype == np.float32
    assert weights.tolist() == [1.25, 2.0, 0.0]
    with pytest.raises(ValueError, match="3 elements"):
        accumulator.materialize(np.zeros(2, np.float32), -22)
