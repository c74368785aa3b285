"""Tests for the arithmetic of a batch: the number of workers, clipping, the state, the budget and withholding."""

from __future__ import annotations

import tracemalloc
from collections.abc import Sequence
from typing import Any
from unittest import mock

import numpy as np
import pytest

from spikemesh.errors import DataUnavailable
from spikemesh.swarm.codec import Rejection, WeightsWithDelta, open_delta
from spikemesh.swarm.codec.signs import GROUP_SIZE, STRIDES
from spikemesh.swarm.pooling import aggregator, outer_step
from spikemesh.swarm.pooling.aggregator import Submitted
from spikemesh.swarm.pooling.clipping import MAX_NORM_RATIO, MAX_TOKEN_RATIO, OVERSIZED_RATIO
from spikemesh.swarm.pooling.limits import compute_pool_fraction
from spikemesh.utils.coordinates import CHUNK_COORDINATES, LrMultiplier, Vector, vector
from spikemesh.utils.files import scratch
from tests.swarm.pooling.toy import EXPONENT, GAINS, ROUND_TOKENS, ToyRun, count_used, get_values, make_key, to_dense

LARGE_RATIO = 0.75 * OVERSIZED_RATIO
"""An update of this multiple of the typical norm is clipped, and used."""


def find_step(run: ToyRun, batch: Sequence[Submitted], **options: Any) -> np.ndarray:
    """Close `batch` without a remainder, and return the outer step [A] at the outer learning rate 1."""
    run.sealer.clear_remainder()
    start = run.theta
    with mock.patch.object(outer_step, "compute_outer_lr", lambda *_: 1.0):
        run.close(batch, **options)
    assert run.sealer.remainder is not None
    return run.theta - start + run.sealer.remainder[:]


def find_factors(run: ToyRun, batch: Sequence[Submitted], **options: Any) -> np.ndarray:
    """Close `batch`, and return the factor with which each update is a part of the step."""
    updates = np.stack([update.delta[GAINS] for update in batch], axis=1)
    return np.linalg.lstsq(updates, find_step(run, batch, **options)[GAINS])[0]


def count_workers(run: ToyRun, guests: Sequence[int], **options: Any) -> int:
    """Close a batch of honest `guests`, and return the number by which the sealer divides their sum."""
    return round(1 / find_factors(run, run.submit_all(guests), **options).max())


@pytest.mark.parametrize(("num_guests", "num_sealers"), [(1, 1), (5, 2), (40, 8)])
def test_a_pool_has_a_fixed_size_and_takes_one_gradient_whatever_the_batch(num_guests: int, num_sealers: int) -> None:
    run = ToyRun()
    for _ in range(3):
        closed = run.close(run.submit_all(range(num_guests)), num_sealers=num_sealers)
        assert count_used(closed.rejections) == num_guests
        fraction = np.count_nonzero(to_dense(closed.delta, len(run.theta))) / len(run.theta)
        assert fraction == pytest.approx(compute_pool_fraction(num_sealers), abs=0.001)
        assert closed.loss_change is not None and closed.loss_change < 0
    assert run.calls == {"gradient": 3, "losses": 3}


def test_neither_tokens_nor_the_signed_weight_give_an_update_weight() -> None:
    run = ToyRun()
    batch = [run.submit(0, weight=1), run.submit(1, num_tokens=10**9), run.submit(2)._replace(num_tokens=99)]
    assert find_factors(run, batch) == pytest.approx([1 / 3] * 3, rel=1e-3)
    credits = [(entry.num_updates, entry.num_tokens) for entry in run.pools[-1].pool or ()]
    assert credits == [(1, ROUND_TOKENS), (1, ROUND_TOKENS), (1, 99)]


@pytest.mark.parametrize("stride", STRIDES[1:])
def test_a_guest_with_a_slow_uplink_counts(stride: int) -> None:
    run = ToyRun(size=16_384)
    for _ in range(6):
        closed = run.close([*run.submit_all(range(3)), run.submit(3, stride=stride)])
        assert count_used(closed.rejections) == 4
    assert run.get(3).is_established


# --- The number of workers


@pytest.mark.parametrize("num_idle_rounds", [0, 3])
def test_the_first_pool_assumes_that_each_sealer_has_as_many_guests(num_idle_rounds: int) -> None:
    run = ToyRun()
    for _ in range(num_idle_rounds):
        run.sealer.skip_round()
    assert [count_workers(run, range(4), num_sealers=3) for _ in range(2)] == [12, 4]


def test_members_and_the_guests_of_other_sealers_count_until_they_have_missed_two_rounds() -> None:
    run = ToyRun()
    run.close(run.submit_all(range(10, 15)), run.make_sealer())
    run.sealer.observe(run.pools[-1], is_own=False)
    assert count_workers(run, range(2), num_members=3) == 2 + 5 + 3
    assert [count_workers(run, range(2), num_members=1) for _ in range(2)] == [2 + 5 + 3, 2 + 1]


def test_a_sealer_without_guests_forgets_workers_too() -> None:
    run = ToyRun()
    run.close(run.submit_all(range(2)), num_members=5)
    run.sealer.skip_round()
    assert count_workers(run, range(2)) == 2


def test_a_guest_that_has_left_this_sealer_stops_counting_at_once() -> None:
    run = ToyRun()
    assert [count_workers(run, range(num_guests)) for num_guests in (6, 2)] == [6, 2]


def test_a_guest_that_has_changed_its_sealer_counts_once() -> None:
    run = ToyRun()
    run.close(run.submit_all(range(3)))
    run.sealer = run.make_sealer()
    run.close(run.submit_all(range(2)))  # These updates are dropped, to make up for those at the first sealer.
    assert count_workers(run, range(2)) == 3


def test_rejected_keys_do_not_dilute_the_others() -> None:
    run = ToyRun()
    run.establish(range(2))
    batch = run.submit_all(range(2)) + [run.submit(guest, -run.train()) for guest in range(2, 6)]
    assert find_factors(run, batch) == pytest.approx([1 / 2] * 2 + [0] * 4, abs=1e-4)


# --- Screening and clipping


@pytest.mark.parametrize("scale", [LARGE_RATIO, 2 * OVERSIZED_RATIO])
def test_scaled_updates_are_clipped_or_dropped_even_if_half_of_the_keys_send_them_from_the_start(scale: float) -> None:
    run = ToyRun()

    def compute_losses(theta: Vector) -> np.ndarray:
        """Prefer the shorter of two steps, as a loss does if the longer one overshoots."""
        return 1 + np.square(theta[:] - run.theta).reshape(16, -1).mean(1)

    run.sealer = run.make_sealer(compare_losses=lambda before, after: (compute_losses(before), compute_losses(after)))
    batch = run.submit_all(range(8)) + [run.submit(guest, scale * run.train()) for guest in range(8, 16)]
    expected = [1 / 16] * 8 + [MAX_NORM_RATIO / scale / 16] * 8 if scale == LARGE_RATIO else [1 / 8] * 8 + [0] * 8
    assert find_factors(run, batch) == pytest.approx(expected, rel=0.05, abs=1e-5)


@pytest.mark.parametrize("scale", [0.1, 4])
def test_new_keys_do_not_set_the_clipping_norm(scale: float) -> None:
    run = ToyRun()
    run.establish([0])
    batch = [run.submit(0)] + [run.submit(guest, scale * run.train()) for guest in range(1, 16)]
    factors = find_factors(run, batch)
    assert factors[0] == pytest.approx(1 / 16, rel=1e-4)
    assert factors[1] * scale <= 1.2 * MAX_NORM_RATIO / 16


def test_the_step_is_no_longer_than_the_mean_of_the_clipped_updates() -> None:
    run = ToyRun()
    run.establish(range(8))
    honest = run.submit_all(range(6))
    batch = honest + [run.submit(guest, LARGE_RATIO * run.train()) for guest in (6, 7)]
    max_norm = MAX_NORM_RATIO * max(np.linalg.norm(get_values(update)) for update in honest)
    clipped = [values * min(1, max_norm / np.linalg.norm(values)) for values in map(get_values, batch)]
    limit = np.linalg.norm(np.mean(clipped, axis=0))
    assert 0.9 * limit < np.linalg.norm(find_step(run, batch)) <= limit


def test_changes_to_a_frozen_tensor_earn_no_reputation() -> None:
    run = ToyRun()
    run.sealer = run.make_sealer(lr_multipliers=[LrMultiplier(GAINS, 0.0)])
    changes = run.train()
    changes[GAINS.stop :] = 0
    assert run.close([run.submit(0, changes), run.submit(1)]).rejections == (Rejection.LOW_REPUTATION, None)


def test_a_few_huge_gradients_do_not_decide_a_score() -> None:
    run = ToyRun()
    changes = run.train()
    changes[0] = 0.1
    gradient = run.theta.copy()
    gradient[0] = 3000.0
    closed = run.close([run.submit(0, changes)], run.make_sealer(compute_gradient=lambda _: gradient))
    assert closed.rejections == (None,)


def test_nearly_empty_updates_earn_no_tokens() -> None:
    run = ToyRun(size=round(2 * GROUP_SIZE / aggregator.MIN_VALUES_RATIO))
    run.establish(range(4))
    few_values = np.zeros_like(run.theta)
    few_values[:GROUP_SIZE] = -0.2 * run.theta[:GROUP_SIZE]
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
    assert run.close([run.submit(0)], sealer).rejections == (Rejection.WITHHELD,)
    assert sealer.guests == guests


# --- The remainder


@pytest.mark.parametrize("is_cleared", [True, False])
def test_only_the_remainder_carries_earlier_batches_into_a_pool(is_cleared: bool) -> None:
    def compute_second_pool(first_guests: range) -> bytes:
        run = ToyRun()
        batch = run.submit_all(range(4))
        run.close(run.submit_all(first_guests))
        if is_cleared:
            run.sealer.clear_remainder()
        return bytes(run.close(batch).delta)

    assert (compute_second_pool(range(10, 12)) == compute_second_pool(range(20, 25))) == is_cleared


@pytest.mark.parametrize("function", ["compute_gradient", "compare_losses"])
def test_a_failed_measurement_changes_nothing(function: str) -> None:
    def compute_pools(num_outages: int) -> list[object]:
        run = ToyRun()
        functions: dict[str, Any] = {
            "compute_gradient": lambda theta: theta[:],
            "compare_losses": lambda *_: (np.ones(4), np.ones(4)),
        }
        outages: list[Exception] = []

        def measure(*weights: Vector) -> Any:
            if outages:
                raise outages.pop()
            return functions[function](*weights)

        run.sealer = run.make_sealer(**functions | {function: measure})
        pools: list[object] = []
        for num_members in (0, 5, 0, 0):
            batch = run.submit_all(range(4))
            outages += [DataUnavailable("no text")] * num_outages
            while outages:
                with pytest.raises(DataUnavailable):
                    run.close(batch, num_sealers=3, after_s=0)
            closed = run.close(batch, num_members=num_members, num_sealers=3)
            assert count_used(closed.rejections) == 4
            pools.append((bytes(closed.delta), closed.entries))
        return pools

    assert compute_pools(num_outages=2) == compute_pools(num_outages=0)


def test_the_result_does_not_depend_on_tiles_or_files(monkeypatch: pytest.MonkeyPatch) -> None:
    def compute_outcome() -> tuple[np.ndarray, np.ndarray, object]:
        run = ToyRun(size=2 * CHUNK_COORDINATES + 1600)
        run.sealer = run.make_sealer(lr_multipliers=[LrMultiplier(slice(1000, CHUNK_COORDINATES + 5), 2.0)])
        start = run.theta
        for _ in range(2):
            closed = run.close([*run.submit_all(range(3)), run.submit(3, stride=4), run.submit(4, -run.train())])
        assert run.sealer.remainder is not None
        return run.theta - start + run.sealer.remainder[:], run.theta - start, closed.rejections

    expected = compute_outcome()
    monkeypatch.setattr(scratch, "MAX_HEAP_BYTES", 1000)
    np.testing.assert_equal(compute_outcome(), expected)

    # Tiles break the ties of top-k differently, which moves a few values from one pool to the next.
    monkeypatch.setattr(vector, "TILE_COORDINATES", CHUNK_COORDINATES)
    *vectors, rejections = compute_outcome()
    assert rejections == expected[-1]
    for values, expected_values in zip(vectors, expected, strict=False):
        assert np.linalg.norm(values - expected_values) < 0.1 * np.linalg.norm(expected_values)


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
    monkeypatch.setattr(scratch, "MAX_HEAP_BYTES", 1000)

    def measure_peak_bytes(num_chunks: int, num_guests: int) -> int:
        run = ToyRun(size=num_chunks * CHUNK_COORDINATES)
        sealer = run.make_sealer(compute_gradient=lambda theta: theta, compare_losses=lambda *_: (np.ones(2),) * 2)
        batch = run.submit_all(range(num_guests))
        tracemalloc.start()
        try:
            closed = sealer.close_batch(batch, run.theta, num_sealers=1, now_s=0, max_tokens=None)
            assert count_used(closed.rejections) == num_guests
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    measure_peak_bytes(1, 1)  # The first batch of a process also allocates the modules that NumPy imports lazily.
    # One more dense vector would take 2 MB, and keeping one tile of each update 2 MB more.
    assert measure_peak_bytes(8, 16) < measure_peak_bytes(2, 8) + 500_000


# --- Guests of different speeds


def submit_fast(run: ToyRun, guest: int, speed: float, claim: float) -> Submitted:
    """Return the update of a guest that has taken `speed` times the steps, and claims `claim` times the tokens."""
    return run.submit(guest, np.float32(speed**0.5) * run.train())._replace(num_tokens=round(claim * ROUND_TOKENS))


def test_a_fast_guest_is_neither_clipped_nor_diluted_by_slow_ones() -> None:
    run = ToyRun()
    batch = [*run.submit_all(range(3)), submit_fast(run, 3, speed=9, claim=9)]
    assert find_factors(run, batch) == pytest.approx([1 / 3] * 4, rel=0.01)


@pytest.mark.parametrize("num_liars", [1, 12])
def test_new_keys_gain_a_bounded_factor_by_claiming_tokens(num_liars: int) -> None:
    run = ToyRun()
    run.establish(range(3))
    liars = [submit_fast(run, 10 + index, speed=100, claim=10**4) for index in range(num_liars)]
    factors = find_factors(run, [*run.submit_all(range(3)), *liars])
    assert 10 * factors[-1] / factors[0] == pytest.approx(MAX_NORM_RATIO * MAX_TOKEN_RATIO**0.5, rel=0.1)


@pytest.mark.parametrize(("num_late", "share"), [(0, 1.0), (42, 1.0), (43, 0.5), (64, 0.5)])
def test_matrices_take_shorter_steps_if_two_thirds_of_the_guests_get_their_pools_late(
    num_late: int, share: float
) -> None:
    def find_pool(delays: Sequence[float]) -> np.ndarray:
        run = ToyRun()
        start = run.theta
        run.close([run.submit(guest, delay=delay) for guest, delay in enumerate(delays)])
        assert run.sealer.remainder is not None
        return run.theta - start + run.sealer.remainder[:]

    prompt = find_pool([0.0] * 64)
    late = find_pool([1.0] * num_late + [0.0] * (64 - num_late))
    np.testing.assert_allclose(late[GAINS], prompt[GAINS], atol=1e-6)
    np.testing.assert_allclose(late[GAINS.stop :], share * prompt[GAINS.stop :], atol=1e-6)
