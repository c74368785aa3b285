"""Test the sparse products on every instruction set against the NumPy reference and against dense products."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.kernels import SparsityPattern, native
from spikemesh.kernels.spiking.sparse_reference import SparsityPattern as ReferencePattern
from tests.kernels.guards import Floats, GuardedArrays
from tests.kernels.implementations import ALL, COMPILED, using
from tests.kernels.spiking.test_spikes import packed


@dataclass(frozen=True)
class Case:
    mask: npt.NDArray[np.bool_]
    values: Floats
    spikes: Floats
    bursts: npt.NDArray[np.uint8]
    x: Floats
    grad: Floats
    num_threads: int


@st.composite
def cases(draw: st.DrawFn) -> Case:
    """Generate cases with uneven or empty rows. More than 192 columns exercise a second partial sum."""
    rows, columns = draw(st.integers(0, 12)), draw(st.one_of(st.integers(0, 20), st.integers(180, 420)))
    tokens = draw(st.one_of(st.integers(0, 40), st.sampled_from([64, 127, 128, 255, 256, 257, 300, 1030])))
    rng = np.random.default_rng(draw(st.integers(0, 2**32)))
    mask = rng.random((rows, columns)) < draw(st.sampled_from([0.0, 0.05, 0.3, 1.0]))
    return Case(
        mask=mask,
        values=rng.standard_normal(int(mask.sum())).astype(np.float32),
        spikes=(rng.random((columns, tokens)) < 0.3).astype(np.float32),
        bursts=rng.integers(0, 4, (columns, tokens), np.uint8),
        x=rng.integers(-3, 4, (columns, tokens)).astype(np.float32),
        grad=rng.integers(-3, 4, (rows, tokens)).astype(np.float32),
        num_threads=draw(st.integers(1, 3)),
    )


def make_pattern(name: str, mask: npt.NDArray[np.bool_]) -> SparsityPattern:
    with using(name):
        return SparsityPattern.from_mask(mask)


def run_products(name: str, case: Case) -> list[Floats]:
    """Run every product on one implementation, and check for stray writes."""
    pattern, guarded, threads = make_pattern(name, case.mask), GuardedArrays(), case.num_threads
    (rows, columns), tokens = case.mask.shape, case.x.shape[1]
    integers = np.round(case.values * 4)
    sums, y_dense, grad_x = (
        guarded.allocate((rows, tokens)),
        guarded.allocate((rows, tokens)),
        guarded.allocate((columns, tokens)),
    )
    grad_spikes, grad_dense, grad_bursts = (guarded.allocate((pattern.num_synapses,)) for _ in range(3))
    bursts, y_bursts = packed(case.bursts, 2), guarded.allocate((rows, tokens))
    with using(name):
        bits = pattern.empty_bits(tokens)
        assert pattern.pack(case.spikes[:3], bits, num_threads=threads)
        assert pattern.pack(case.spikes[3:], bits, first=min(3, columns), num_threads=threads)
        pattern.multiply_spikes(case.values, bits, sums, num_threads=threads)
        pattern.multiply(integers, case.x, y_dense, num_threads=threads)
        pattern.multiply_transposed(integers, case.grad, grad_x, num_threads=threads)
        pattern.correlate_spikes(case.grad, bits, grad_spikes, num_threads=threads)
        pattern.correlate(case.grad, case.x, grad_dense, num_threads=threads)
        pattern.multiply_spikes(integers, bursts, y_bursts, num_threads=threads)
        pattern.correlate_spikes(case.grad, bursts, grad_bursts, num_threads=threads)
    guarded.check()
    return [sums, y_dense, grad_x, grad_spikes, grad_dense, y_bursts, grad_bursts]


@pytest.mark.parametrize("name", ALL)
@given(case=cases())
def test_products_match_dense_products(name: str, case: Case) -> None:
    """Where the summation order is unspecified, the inputs are integers, so that nothing is rounded."""
    matrix, integers = np.zeros(case.mask.shape), np.zeros(case.mask.shape)
    matrix[case.mask], integers[case.mask] = case.values, np.round(case.values * 4)
    grad, x, spikes = (values.astype(np.float64) for values in (case.grad, case.x, case.spikes))
    sums, *exact = run_products(name, case)
    np.testing.assert_allclose(sums, matrix @ spikes, rtol=0, atol=1e-4)
    expected = [integers @ x, integers.T @ grad, (grad @ spikes.T)[case.mask], (grad @ x.T)[case.mask]]
    expected += [integers @ case.bursts, (grad @ case.bursts.T)[case.mask]]
    for actual, expected_part in zip(exact, expected, strict=True):
        assert np.array_equal(actual, expected_part)


@pytest.mark.parametrize("name", COMPILED)
@given(case=cases())
def test_spike_products_are_bit_identical(name: str, case: Case) -> None:
    assert run_products(name, case)[0].tobytes() == run_products("numpy", case)[0].tobytes()


def make_large_case() -> Case:
    rng = np.random.default_rng(5)
    mask = rng.random((90, 300)) < 0.3
    x, grad = rng.standard_normal((300, 700)), rng.standard_normal((90, 700))
    values, spikes = rng.standard_normal(int(mask.sum())), rng.random((300, 700)) < 0.3
    values, spikes, x, grad = (part.astype(np.float32) for part in (values, spikes, x, grad))
    return Case(mask, values, spikes, rng.integers(0, 4, (300, 700), np.uint8), x, grad, num_threads=1)


@pytest.mark.parametrize("name", ALL)
@pytest.mark.parametrize("shape", [(5, 4000), (4000, 5)])
def test_more_features_than_a_tile(name: str, shape: tuple[int, int]) -> None:
    rng = np.random.default_rng(6)
    mask = rng.random(shape) < 0.1
    values = rng.integers(-3, 4, int(mask.sum())).astype(np.float32)
    x, grad = (rng.integers(-3, 4, (size, 70)).astype(np.float32) for size in reversed(shape))
    matrix, pattern, guarded = np.zeros(shape), make_pattern(name, mask), GuardedArrays()
    matrix[mask] = values
    y, grad_x = guarded.allocate((shape[0], 70)), guarded.allocate((shape[1], 70))
    with using(name):
        pattern.multiply(values, x, y)
        pattern.multiply_transposed(values, grad, grad_x)
    guarded.check()
    assert np.array_equal(y, matrix @ x) and np.array_equal(grad_x, matrix.T @ grad)


def test_results_do_not_depend_on_thread_count() -> None:
    case = make_large_case()
    first, *others = (
        [part.tobytes() for part in run_products(ALL[-1], Case(**{**case.__dict__, "num_threads": n}))]
        for n in (1, 2, 5)
    )
    assert all(result == first for result in others)


@pytest.mark.parametrize("name", ALL)
@pytest.mark.parametrize("value", [0.5, -1.0, 2.0, np.nan, np.inf])
def test_pack_detects_non_binary_values(name: str, value: float) -> None:
    pattern, x = make_pattern(name, np.ones((2, 3), np.bool_)), np.zeros((3, 300), np.float32)
    with using(name):
        assert pattern.pack(x, pattern.empty_bits(300))
        x[1, 299] = value
        assert not pattern.pack(x, pattern.empty_bits(300))


CONSTRUCTORS: list[Callable[..., object]] = [ReferencePattern, native.SparsityPattern]


@pytest.mark.parametrize("constructor", CONSTRUCTORS)
@pytest.mark.parametrize(
    ("starts", "columns"),
    [
        ([], []),
        ([1, 2], [0, 1]),
        ([0, 1], [0, 1]),
        ([0, 2, 1, 2], [0, 1]),
        ([0, 5, 2], [0, 1]),
        ([0, 2], [0, 3]),
        ([0, 2], [-1, 0]),
        ([0, 2], [1, 0]),
        ([0, 2], [1, 1]),
    ],
)
def test_rejects_invalid_patterns(constructor: Callable[..., object], starts: list[int], columns: list[int]) -> None:
    constructor(np.array([0, 2]), np.array([0, 2], np.int32), 3)
    with pytest.raises(ValueError):
        constructor(np.array(starts, np.int64), np.array(columns, np.int32), 3)


def test_rejects_mismatched_arrays() -> None:
    pattern, bits = SparsityPattern.from_mask(np.ones((2, 3), np.bool_)), np.zeros(96, np.uint8)
    w, x, y = np.zeros(6, np.float32), np.zeros((3, 5), np.float32), np.zeros((2, 5), np.float32)
    for attempt in (
        lambda: pattern.pack(x, bits[:64]),
        lambda: pattern.pack(x, bits, first=1),
        lambda: pattern.pack(x, bits, first=-1),
        lambda: pattern.multiply_spikes(w[:5], bits, y),
        lambda: pattern.multiply_spikes(w, bits[:64], y),
        lambda: pattern.multiply_spikes(w, bits, x),
        lambda: pattern.multiply(w, y, y),
        lambda: pattern.multiply(w, x, np.zeros((5, 2), np.float32).T),
        lambda: pattern.multiply_transposed(w, x, x),
        lambda: pattern.correlate_spikes(x, bits, w),
        lambda: pattern.correlate(y, x, w[:5]),
        lambda: pattern.multiply(w, x, y, num_threads=0),
    ):
        with pytest.raises(ValueError):
            attempt()


def test_pattern_round_trips_through_mask_and_deepcopy() -> None:
    mask = make_large_case().mask
    for pattern in (SparsityPattern.from_mask(mask), copy.deepcopy(SparsityPattern.from_mask(mask))):
        assert np.array_equal(pattern.mask(), mask)
        assert np.array_equal(pattern.rows(), mask.nonzero()[0])
