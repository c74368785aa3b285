"""Tests for an aggregator's outer optimizer: orthogonalization and the remainder.

Shape letters: A is the number of parameters, and R and C are the rows and columns of a matrix.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.public.fragments import split_model
from spikemesh.public.screening.outer_step import (
    DAMPING,
    MAX_PLAIN_OUTER_LR,
    MIN_MATRIX_SIDE,
    Aggregate,
    OuterStep,
    compute_outer_lr,
    count_independent_workers,
    orthogonalize,
)
from spikemesh.utils.coordinates import CHUNK_COORDINATES, LrMultiplier, TensorSpec, multiply_by_lr, vector
from spikemesh.utils.files import scratch
from tests.public.screening.toy import EXPONENT, Floats, make_spec, to_dense

SIDE = MIN_MATRIX_SIDE
TENSORS = (
    make_spec("gains", 70),
    make_spec("blocks", 3, SIDE, 2 * SIDE),
    make_spec("kernel", 40, SIDE - 1),
    make_spec("scalar"),
    TensorSpec("pruned", (SIDE, SIDE), 100, masked=True),
    make_spec("embedding", 3 * SIDE, SIDE),
)
MATRICES = ("blocks", "embedding")
SIZE = sum(spec.num_coordinates for spec in TENSORS)


def draw(seed: int, *shape: int) -> Floats:
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def orthogonalize_by_svd(matrix: Floats) -> np.ndarray:
    """Return the reference for `orthogonalize` [R, C], in float64."""
    left, values, right = np.linalg.svd(matrix.astype(np.float64), full_matrices=False)
    damped = values / np.sqrt(values**2 + DAMPING * np.mean(values**2))
    return (left * damped) @ right * np.linalg.norm(values) / np.linalg.norm(damped)


def make_outer(tensors: Sequence[TensorSpec] = TENSORS, multipliers: Sequence[LrMultiplier] = ()) -> OuterStep:
    (whole,) = split_model(tensors, 1)
    return OuterStep(
        fragment=whole,
        num_coordinates=whole.num_coordinates,
        lr_multipliers=multipliers,
        fixed_point_exponent=EXPONENT,
        scratch_folder=None,
    )


@given(st.integers(1, 40), st.integers(1, 40), st.integers(1, 40), st.integers(-15, 15), st.integers(0, 1000))
def test_orthogonalize_agrees_with_an_svd(rows: int, columns: int, rank: int, exponent: int, seed: int) -> None:
    """The mean of sign deltas lies far within these magnitudes."""
    matrix = draw(seed, rows, rank) @ draw(seed + 1, rank, columns) * np.float32(10.0**exponent)
    result = orthogonalize(matrix)
    expected = orthogonalize_by_svd(matrix)
    assert result.dtype == np.float32
    assert np.linalg.norm(result - expected) <= 0.01 * np.linalg.norm(expected)


@pytest.mark.parametrize("shape", [(24, 96), (96, 24)])
def test_weak_directions_become_as_large_as_a_dominant_one(shape: tuple[int, int]) -> None:
    matrix = draw(0, *shape) + 2 * np.outer(draw(1, shape[0]), draw(2, shape[1]))
    before = np.linalg.svd(matrix, compute_uv=False)
    after = np.linalg.svd(orthogonalize(matrix), compute_uv=False)
    assert before[0] > 10 * before[-1]
    assert after == pytest.approx(np.sqrt(np.mean(before**2)), rel=0.1)


def test_rounding_errors_are_not_inflated() -> None:
    rank_one = np.outer(draw(0, 256), draw(1, 512)) + np.float32(2e-5) * draw(2, 256, 512)
    assert np.linalg.norm(orthogonalize(rank_one) - rank_one) < 0.02 * np.linalg.norm(rank_one)


@pytest.mark.parametrize("value", [0.0, 1e-22, 1e-30, 1e-44])
def test_a_vanishing_matrix_stays_finite_and_small(value: float) -> None:
    assert np.abs(orthogonalize(np.full((SIDE, 2 * SIDE), value, np.float32))).max() <= 2 * value


def test_the_outer_learning_rate_grows_with_the_workers_up_to_a_limit() -> None:
    rates = [compute_outer_lr(num_workers) for num_workers in range(1, 5000)]
    assert rates == sorted(rates)
    assert rates[0] == 1 and rates[100] == rates[-1] < 7


@given(st.floats(min_value=0), st.floats(min_value=0))
def test_late_aggregates_shorten_the_steps_of_a_large_swarm_but_not_of_a_lone_guest(
    delay: float, further: float
) -> None:
    assert 1 <= compute_outer_lr(200, delay + further) <= compute_outer_lr(200, delay) <= compute_outer_lr(200)
    assert compute_outer_lr(1, delay) == 1


def compute_independent_step(outer: OuterStep, total: Floats, **options: Any) -> Aggregate:
    """Take a step with two updates that do not agree at all, so that all workers count as independent."""
    norms = np.array([[np.linalg.norm(total[span]) for span in outer.fragment.tensor_spans]] * 2)
    return outer.compute_aggregate(total, norms, **options)


@pytest.mark.parametrize("num_own", [4, 16])
@pytest.mark.parametrize("signal", [0.0, 0.3, 1.0, 30.0])
def test_one_aggregator_estimates_how_much_shorter_the_mean_of_all_guests_is(num_own: int, signal: float) -> None:
    sizes = np.linspace(1, 2, num_own, dtype=np.float32)[:, None]  # Unequal guests must not bias the estimate.
    updates = draw(0, 16, 1 << 16) + np.float32(signal) * draw(1, 1 << 16)
    own = sizes * updates[:num_own]
    estimate = count_independent_workers(16, np.linalg.norm(own, axis=1), float(np.linalg.norm(own.sum(0))))
    assert estimate == pytest.approx(np.mean(updates**2) / np.mean(updates.mean(0) ** 2), rel=0.05)


def test_one_update_alone_does_not_make_a_large_swarm_independent() -> None:
    assert 8 < count_independent_workers(200, np.ones(1, np.float32), total_norm=1.0) < 40


def test_updates_that_cancel_do_not_raise_the_learning_rate() -> None:
    assert count_independent_workers(8, np.ones(8, np.float32), total_norm=0.0) == 8


@pytest.mark.parametrize("signal", [0.0, 0.5, 30.0])
def test_the_step_of_a_matrix_is_as_long_as_one_update_however_much_the_guests_agree(signal: float) -> None:
    outer = make_outer([make_spec("agreed", 128, 128), make_spec("noisy", 128, 128)])
    updates = draw(0, 16, 2, 128 * 128) / 1000
    updates[:, 0] += signal * draw(1, 128 * 128) / 1000
    norms = np.linalg.norm(updates, axis=2)
    aggregate = outer.compute_aggregate(updates.sum(0).ravel(), norms, previous=None, num_workers=16, fraction=1.0)
    assert np.linalg.norm(aggregate.step[:].reshape(2, -1), axis=1) == pytest.approx(norms.mean(0), rel=0.02)


def compute_reference_step(mean: Floats, num_workers: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the step [A] for a `mean` [A] of `TENSORS`, and the learning rate [A] of each coordinate."""
    steps = []
    rates = []
    ends = np.cumsum([spec.num_coordinates for spec in TENSORS])
    for spec, values in zip(TENSORS, np.split(mean, ends[:-1]), strict=True):
        rate = compute_outer_lr(num_workers)
        if spec.name in MATRICES:
            steps += [orthogonalize_by_svd(block).ravel() for block in values.reshape(-1, *spec.shape[-2:])]
        else:
            steps.append(values)
            rate = min(rate, MAX_PLAIN_OUTER_LR)
        rates += [rate] * len(values)
    return np.concatenate(steps), np.array(rates)


@pytest.mark.parametrize(("num_workers", "fraction"), [(1, 0.45), (200, 0.15), (8, 1.0)])
def test_the_aggregates_and_the_remainder_add_up_to_the_steps(num_workers: int, fraction: float) -> None:
    multipliers = [LrMultiplier(slice(0, 70), 3.0), LrMultiplier(slice(500, 900), 0.02)]
    outer = make_outer(multipliers=multipliers)
    remainder = None
    expected = np.zeros(SIZE)
    published = np.zeros(SIZE)
    for seed in range(5):
        mean = draw(seed, SIZE) * np.linspace(0.002, 0.01, SIZE, dtype=np.float32)  # Each block has its own norm.
        aggregate = compute_independent_step(
            outer, num_workers * mean, previous=remainder, num_workers=num_workers, fraction=fraction
        )
        remainder = aggregate.remainder
        published += to_dense(aggregate.delta, SIZE)

        step, rates = compute_reference_step(mean, num_workers)
        expected += rates * step
        factors = multiply_by_lr(np.ones(SIZE, np.float32), slice(0, SIZE), multipliers)
        np.testing.assert_allclose(published / factors + remainder[:], expected, atol=5e-5)  # 16 bits, five times
        np.testing.assert_allclose(aggregate.step[:] / factors, rates * step, atol=1e-5)
        np.testing.assert_array_equal(aggregate.change[:], to_dense(aggregate.delta, SIZE))


def test_a_tensor_with_a_low_learning_rate_gets_its_share_of_an_aggregate() -> None:
    outer = make_outer([make_spec("gains", 4096)], [LrMultiplier(slice(0, 2048), 0.02)])
    aggregate = to_dense(
        compute_independent_step(outer, 0.01 * draw(0, 4096), previous=None, num_workers=1, fraction=0.25).delta, 4096
    )
    assert np.count_nonzero(aggregate[:2048]) == pytest.approx(512, rel=0.15)


def test_frozen_tensors_never_change() -> None:
    frozen = slice(0, 70 + 3 * SIDE * 2 * SIDE)
    outer = make_outer(multipliers=[LrMultiplier(frozen, 0.0)])
    remainder = None
    for seed in range(3):
        aggregate = compute_independent_step(
            outer, 0.01 * draw(seed, SIZE), previous=remainder, num_workers=4, fraction=0.45
        )
        remainder = aggregate.remainder
        changes = to_dense(aggregate.delta, SIZE)
        assert changes.any() and not changes[frozen].any()


def test_a_step_beyond_the_range_of_a_delta_waits_in_the_remainder() -> None:
    outer = make_outer([make_spec("gains", 64)])
    aggregate = compute_independent_step(
        outer, np.full(64, 100, np.float32), previous=None, num_workers=1, fraction=1.0
    )
    np.testing.assert_allclose(to_dense(aggregate.delta, 64) + aggregate.remainder[:], 100, rtol=1e-5)


def test_tiles_and_files_do_not_change_the_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    side = math.isqrt(CHUNK_COORDINATES)
    outer = make_outer([make_spec("gains", CHUNK_COORDINATES + 7), make_spec("blocks", 2, side // 4, 5 * side)])
    size = outer.num_coordinates

    def add_up_steps() -> np.ndarray:
        first = compute_independent_step(outer, 0.01 * draw(0, size), previous=None, num_workers=4, fraction=0.15)
        second = compute_independent_step(
            outer, 0.01 * draw(1, size), previous=first.remainder, num_workers=4, fraction=0.15
        )
        return to_dense(first.delta, size) + to_dense(second.delta, size) + second.remainder[:]

    expected = add_up_steps()
    monkeypatch.setattr(vector, "TILE_COORDINATES", CHUNK_COORDINATES)
    monkeypatch.setattr(scratch, "MAX_HEAP_BYTES", 1000)
    np.testing.assert_allclose(add_up_steps(), expected, atol=1e-6)  # Other tiles round the remainder differently.
