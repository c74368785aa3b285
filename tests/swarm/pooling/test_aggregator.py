"""Tests for the arithmetic of a pool: weights, clipping, the remainder, the budget and withholding."""

from __future__ import annotations

import tracemalloc
from typing import Any

import numpy as np
import pytest

from spikemesh.errors import DataUnavailable
from spikemesh.swarm.codec import WEIGHT_ONE, Rejection, WeightsWithDelta, open_delta
from spikemesh.swarm.pooling import aggregator, deltas
from spikemesh.swarm.pooling.aggregator import Submitted
from spikemesh.swarm.pooling.clipping import MAX_NORM_RATIO
from spikemesh.swarm.pooling.limits import compute_pool_fraction
from spikemesh.utils.coordinates import CHUNK_COORDINATES, LrMultiplier, Vector, vector
from spikemesh.utils.files import scratch
from tests.swarm.pooling.toy import EXPONENT, ROUND_TOKENS, TOPK, ToyRun, count_used, get_values, make_key, to_dense


def find_factor(total: Any, updates: list[Submitted], index: int) -> float:
    """Return the factor with which one of the `updates` is a part of their weighted sum `total`."""
    factors = np.linalg.lstsq(np.stack([get_values(update) for update in updates], 1), total)[0]
    return float(factors[index])


@pytest.mark.parametrize("num_guests", [1, 5, 40])
def test_the_pools_and_the_remainder_add_up_to_the_weighted_updates(num_guests: int) -> None:
    run = ToyRun()
    expected = run.theta.copy()
    for _ in range(4):
        batch = run.submit_all(range(num_guests))
        closed = run.close(batch, num_workers=64)
        assert count_used(closed.rejections) == num_guests
        assert np.count_nonzero(to_dense(closed.delta, len(expected))) <= compute_pool_fraction(TOPK) * len(expected)
        expected += sum(map(get_values, batch)) / 64
    assert run.sealer.remainder is not None
    np.testing.assert_allclose(run.theta + run.sealer.remainder.read(slice(0, len(expected))), expected, atol=2e-6)
    assert run.calls == {"gradient": 4, "losses": 4}


def test_a_small_batch_makes_a_small_pool() -> None:
    run = ToyRun()
    for _ in range(10):
        closed = run.close([run.submit(0)])
    assert np.count_nonzero(to_dense(closed.delta, len(run.theta))) <= 2 * TOPK * len(run.theta)


@pytest.mark.parametrize(
    ("num_workers", "own_weight", "num_updates", "expected"),
    [(8, 1, 1, 1 / 8), (8, 1 / 32, 1, 1 / 32), (1, 1, 1, 1 / 2), (1, 1, 8, 1 / 8)],
)
def test_an_update_is_weighted_once(num_workers: int, own_weight: float, num_updates: int, expected: float) -> None:
    run = ToyRun()
    batch = [run.submit(0, weight=int(own_weight * WEIGHT_ONE)) for _ in range(num_updates)]
    closed = run.close(batch, num_workers=num_workers)
    np.testing.assert_allclose(run.get_published_sum(closed), expected * sum(map(get_values, batch)), atol=1e-7)
    assert [(entry.num_updates, entry.num_tokens, entry.seq) for entry in closed.entries] == [
        (num_updates, num_updates * ROUND_TOKENS, num_updates)
    ]


def test_the_keys_of_the_batch_count_as_workers() -> None:
    run = ToyRun()
    batch = run.submit_all(range(16))
    assert find_factor(run.get_published_sum(run.close(batch, num_workers=0)), batch, 0) == pytest.approx(1 / 16)


@pytest.mark.parametrize("scale", [4.5, 10])
def test_scaled_updates_are_clipped_or_dropped_even_if_half_of_the_keys_send_them_from_the_start(scale: float) -> None:
    run = ToyRun()

    def compute_losses(theta: Vector) -> np.ndarray:
        """Curve the loss so much that a scaled step overshoots."""
        return (np.square(theta[:]) + 300 * np.square(theta[:] - run.theta)).reshape(16, -1).mean(1)

    run.sealer = run.make_sealer(compare_losses=lambda before, after: (compute_losses(before), compute_losses(after)))
    batch = run.submit_all(range(8)) + [run.submit(guest, scale * run.train()) for guest in range(8, 16)]
    closed = run.close(batch, num_workers=16)
    total = run.get_published_sum(closed)
    assert find_factor(total, batch, 0) == pytest.approx(1 / 16)
    if scale == 10:
        assert closed.rejections[8:] == (Rejection.OVERSIZED,) * 8
    else:
        assert find_factor(total, batch, 15) == pytest.approx(MAX_NORM_RATIO / scale / 16, rel=0.15)


@pytest.mark.parametrize("scale", [0.1, 4])
def test_new_keys_do_not_set_the_clipping_norm(scale: float) -> None:
    run = ToyRun()
    run.establish([0])
    run.sealer.clear_remainder()
    batch = [run.submit(0)] + [run.submit(guest, scale * run.train()) for guest in range(1, 16)]
    total = run.get_published_sum(run.close(batch, num_workers=16))
    assert find_factor(total, batch, 0) == pytest.approx(1 / 16)
    assert find_factor(total, batch, 1) * scale <= 1.2 * MAX_NORM_RATIO / 16


def test_norms_and_selection_divide_by_the_learning_rate() -> None:
    run = ToyRun()
    half = len(run.theta) // 2
    run.sealer = run.make_sealer(lr_multipliers=[LrMultiplier(slice(0, half), 0.02)])
    is_slow = np.arange(2 * half) < half
    batch = [run.submit(guest, run.train() * (0.02 * is_slow).astype(np.float32)) for guest in range(16)]
    batch += [run.submit(guest, run.train() * ~is_slow) for guest in range(16, 32)]
    closed = run.close(batch)
    assert count_used(closed.rejections) == 32
    assert find_factor(run.get_published_sum(closed), batch, 31) == pytest.approx(1 / 32)
    assert 0.4 < is_slow[np.flatnonzero(to_dense(closed.delta, 2 * half))].mean() < 0.6


def test_a_few_huge_gradients_do_not_decide_a_score() -> None:
    run = ToyRun()
    changes = run.train()
    changes[0] = 0.1
    gradient = run.theta.copy()
    gradient[0] = 1000.0
    closed = run.close([run.submit(0, changes)], run.make_sealer(compute_gradient=lambda _: gradient))
    assert closed.rejections == (None,)


def test_a_pool_does_not_climb_a_steep_slope() -> None:
    run = ToyRun()
    changes = run.train()
    changes[:3] = 0.1
    gradient = run.theta.copy()
    gradient[:3] = [50.0, -50.0, 1.0]
    run.sealer = run.make_sealer(compute_gradient=lambda _: gradient)
    update = run.submit(0, changes)
    expected = get_values(update) / 4
    expected[0] = 0
    np.testing.assert_allclose(run.get_published_sum(run.close([update])), expected, atol=1e-7)


def test_nearly_empty_updates_earn_no_tokens() -> None:
    run = ToyRun()
    run.establish(range(4))
    few_values = np.zeros_like(run.theta)
    few_values[:2] = -run.theta[:2]
    batch = [run.submit(0, 0.01 * run.train()), run.submit(1, few_values), run.submit(2, 0 * few_values), run.submit(3)]
    closed = run.close(batch)
    assert closed.rejections == (Rejection.EMPTY, Rejection.EMPTY, Rejection.EMPTY, None)
    assert [entry.key for entry in closed.entries] == [make_key(3)]


@pytest.mark.parametrize(("max_tokens", "num_used"), [(-5, 0), (0, 0), (1, 1), (2 * ROUND_TOKENS, 2), (10**6, 4)])
def test_the_update_that_reaches_the_budget_is_the_last(max_tokens: int, num_used: int) -> None:
    run = ToyRun()
    run.establish([3])
    closed = run.close(run.submit_all(range(4)), max_tokens=max_tokens)
    assert sum(entry.num_tokens for entry in closed.entries) == num_used * ROUND_TOKENS
    assert closed.rejections.count(Rejection.FINISHED) == 4 - num_used
    assert not num_used or closed.rejections[3] is None


def test_a_pool_has_valid_entries_however_large_the_batch_is(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(aggregator, "MAX_POOL_ENTRIES", 8)
    run = ToyRun()
    batch = [run.submit(guest, name="€" * 20) for guest in reversed(range(12))]
    closed = run.close(batch)
    keys = [entry.key for entry in closed.entries]
    assert keys == sorted(keys) and len(keys) == count_used(closed.rejections) == 8
    assert closed.entries[0].name == "€" * 10


@pytest.mark.parametrize(
    ("after", "is_withheld"),
    [
        ([1.5, 1.6, 1.4, 1.5], True),
        ([1.001] * 4, False),
        ([3.0, 0.1, 2.0, 0.1], False),
        ([1.0, np.nan, 1.0, 1.0], True),
        ([np.inf] * 4, True),
    ],
)
def test_a_pool_is_withheld_if_it_raises_the_loss_by_well_more_than_noise(
    after: list[float], is_withheld: bool
) -> None:
    run = ToyRun()
    losses = iter([np.ones(4), np.array(after)])
    run.sealer = run.make_sealer(compare_losses=lambda *_: (np.ones(4), next(losses)))
    run.close(run.submit_all(range(3)))
    closed = run.close(run.submit_all(range(3)))
    assert closed.rejections == (Rejection.WITHHELD if is_withheld else None,) * 3
    assert (not closed.entries) == (run.sealer.remainder is None) == is_withheld


def test_a_gradient_that_is_not_finite_costs_no_reputation() -> None:
    run = ToyRun()
    run.establish([0])
    sealer = run.make_sealer(compute_gradient=lambda theta: theta * np.nan)
    guests = dict(sealer.guests)
    assert Rejection.WITHHELD in run.close([run.submit(0), run.submit(0)], sealer).rejections
    assert sealer.guests == guests


def test_a_batch_can_be_closed_again_after_an_outage() -> None:
    run = ToyRun()
    outages = [DataUnavailable("no text")]

    def compare_losses(*_: object) -> Any:
        if outages:
            raise outages.pop()
        return np.ones(4), np.ones(4)

    run.sealer = run.make_sealer(compare_losses=compare_losses)
    batch = run.submit_all(range(4))
    with pytest.raises(DataUnavailable):
        run.close(batch)
    assert not run.sealer.guests
    np.testing.assert_allclose(run.get_published_sum(run.close(batch)), sum(map(get_values, batch)) / 4, atol=1e-7)


def test_the_result_does_not_depend_on_tiles_passes_or_files(monkeypatch: pytest.MonkeyPatch) -> None:
    def compute_pool() -> tuple[bytes, object]:
        run = ToyRun(size=2 * CHUNK_COORDINATES + 1600)
        run.sealer = run.make_sealer(lr_multipliers=[LrMultiplier(slice(1000, CHUNK_COORDINATES + 5), 2.0)])
        closed = run.close(run.submit_all(range(5)) + run.submit_noise([5]))
        return bytes(closed.delta), closed.entries

    expected = compute_pool()
    monkeypatch.setattr(vector, "TILE_COORDINATES", CHUNK_COORDINATES)
    monkeypatch.setattr(deltas, "DELTAS_PER_PASS", 2)
    monkeypatch.setattr(scratch, "MAX_HEAP_BYTES", 1000)
    assert compute_pool() == expected


def test_any_slice_of_the_weights_with_a_pool_can_be_read() -> None:
    run = ToyRun(size=2 * CHUNK_COORDINATES + 1600)
    theta = run.theta
    pool = open_delta(run.close([run.submit(0)]).delta, num_coordinates=len(theta))
    weights = WeightsWithDelta(theta, pool, EXPONENT)
    for span in (slice(None), slice(5, 5), slice(70_000, 70_500), slice(65_000, None), slice(-9, None)):
        assert np.array_equal(weights[span], run.theta[span])


@pytest.mark.long
def test_memory_grows_with_neither_the_batch_nor_the_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vector, "TILE_COORDINATES", CHUNK_COORDINATES)
    monkeypatch.setattr(deltas, "DELTAS_PER_PASS", 2)
    monkeypatch.setattr(scratch, "MAX_HEAP_BYTES", 1000)

    def measure_peak_bytes(num_chunks: int, num_guests: int) -> int:
        run = ToyRun(size=num_chunks * CHUNK_COORDINATES)
        sealer = run.make_sealer(compute_gradient=lambda theta: theta, compare_losses=lambda *_: (np.ones(2),) * 2)
        batch = run.submit_all(range(num_guests))
        tracemalloc.start()
        try:
            closed = sealer.close_batch(batch, run.theta, active_workers=(), now_s=0, max_tokens=None)
            assert count_used(closed.rejections) == num_guests
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    measure_peak_bytes(1, 1)  # The first batch of a process also allocates the modules that NumPy imports lazily.
    # One more dense vector would take 2 MB, and keeping the unpacked updates 1.6 MB.
    assert measure_peak_bytes(8, 16) < measure_peak_bytes(2, 8) + 500_000
