"""Tests for the arithmetic of a cohort: the number of workers, the budget, the entries and the state."""

from __future__ import annotations

import math
import tracemalloc
from collections.abc import Sequence
from typing import Any
from unittest import mock

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from spikemesh.errors import DataUnavailable, SpikemeshError
from spikemesh.public.limits import MAX_CLAIM
from spikemesh.public.screening import outer_step
from spikemesh.public.screening.cohort import Submitted
from spikemesh.public.screening.screening import ClosedCohort
from spikemesh.public.signs import STRIDES
from spikemesh.swarm.codec import WeightsWithDelta, open_delta, sign_record
from spikemesh.utils.coordinates import CHUNK_COORDINATES, LrMultiplier, vector
from spikemesh.utils.files import scratch
from tests.public.screening.toy import (
    EXPONENT,
    GAINS,
    Floats,
    ToyRun,
    count_used,
    make_key,
    to_dense,
)
from tests.swarm.codec.examples import AGGREGATE, KEY


def find_factors(run: ToyRun, cohort: Sequence[Submitted], **options: Any) -> np.ndarray:
    """Close `cohort` at the outer learning rate 1, and return the factor with which each update is in the step."""
    updates = np.stack([update.delta[GAINS] for update in cohort], axis=1)
    with mock.patch.object(outer_step, "compute_outer_lr", lambda *_: 1.0):
        return np.linalg.lstsq(updates, run.find_step(cohort, **options)[GAINS])[0]


def count_workers(run: ToyRun, guests: Sequence[int], **options: Any) -> int:
    """Close a cohort of honest `guests`, and return the number by which the aggregator divides their sum."""
    return round(1 / find_factors(run, run.submit_all(guests), **options).max())


@pytest.mark.parametrize(("num_guests", "num_aggregators", "expected"), [(1, 1, 0.45), (5, 2, 0.225), (32, 8, 0.15)])
def test_an_aggregate_has_a_fixed_size_and_takes_one_gradient_whatever_the_cohort(
    run: ToyRun, num_guests: int, num_aggregators: int, expected: float
) -> None:
    for _ in range(3):
        closed = run.close(run.submit_all(range(num_guests)), num_aggregators=num_aggregators)
        assert count_used(closed.rejections) == num_guests
        fraction = np.count_nonzero(to_dense(closed.delta, len(run.theta))) / len(run.theta)
        assert fraction == pytest.approx(expected, abs=0.001)
        assert closed.loss_change is not None and closed.loss_change < 0
    assert run.calls == {"gradient": 3, "losses": 3}


def test_the_signed_weight_gives_an_update_no_weight(run: ToyRun) -> None:
    assert find_factors(run, [run.submit(0, weight=1), run.submit(1)]) == pytest.approx([1 / 2] * 2, rel=1e-3)


def test_an_update_adds_a_norm_in_proportion_to_its_tokens(run: ToyRun) -> None:
    sizes = [1, 1, 1 / 2, 1 / 4]
    cohort = [run.submit(guest, run.train(size), num_tokens=int(96 * size**2)) for guest, size in enumerate(sizes)]
    norms = find_factors(run, cohort) * sizes
    assert norms / norms[0] == pytest.approx([1, 1, 1 / 4, 1 / 16], rel=0.1)


@pytest.mark.parametrize("stride", STRIDES[1:])
def test_a_guest_with_a_slow_uplink_counts(stride: int) -> None:
    run = ToyRun(size=16_384)
    for _ in range(6):
        closed = run.close([*run.submit_all(range(3)), run.submit(3, stride=stride)])
        assert count_used(closed.rejections) == 4
    assert run.get(3).is_established


@pytest.mark.parametrize(("num_late", "num_slow", "share"), [(5, 0, 1.0), (6, 0, (10 / 9) / 8**0.5), (0, 24, 1.0)])
@mock.patch.object(outer_step, "count_independent_workers", lambda num_workers, *_: num_workers)
def test_matrices_take_shorter_steps_if_two_thirds_of_the_peers_get_their_aggregates_late(
    num_late: int, num_slow: int, share: float
) -> None:
    def find_step(delay: float) -> Floats:
        run = ToyRun()
        run.establish(range(8))
        slow = run.submit_all(range(8, 8 + num_slow), 0.25, delay=delay, num_tokens=6)
        late = run.submit_all(range(num_late), delay=delay) + slow
        return run.find_step(late + run.submit_all(range(num_late, 8)))

    prompt = find_step(0.0)
    late = find_step(2.0)
    np.testing.assert_allclose(late[GAINS], prompt[GAINS], atol=1e-6)
    np.testing.assert_allclose(late[GAINS.stop :], share * prompt[GAINS.stop :], atol=1e-6)


# --- The number of workers


@pytest.mark.parametrize("num_idle_rounds", [0, 3])
def test_the_first_aggregate_assumes_that_each_aggregator_has_as_many_guests(run: ToyRun, num_idle_rounds: int) -> None:
    for _ in range(num_idle_rounds):
        run.aggregator.end_round()
    assert [count_workers(run, range(4), num_aggregators=3) for _ in range(2)] == [12, 4]


def test_members_and_the_guests_of_other_aggregators_count_until_they_have_missed_two_rounds(run: ToyRun) -> None:
    run.close(run.submit_all(range(10, 15)), run.make_aggregator())
    run.aggregator.observe(run.aggregates[-1], is_own=False)
    assert count_workers(run, range(2), num_members=3) == 2 + 5 + 3
    assert [count_workers(run, range(2), num_members=1) for _ in range(2)] == [2 + 5 + 3, 2 + 1]


def test_an_aggregator_without_guests_forgets_workers_too(run: ToyRun) -> None:
    run.close(run.submit_all(range(2)), num_members=5)
    run.aggregator.end_round()
    assert count_workers(run, range(2)) == 2


def test_a_guest_that_has_left_this_aggregator_stops_counting_at_once(run: ToyRun) -> None:
    assert [count_workers(run, range(num_guests)) for num_guests in (6, 2)] == [6, 2]


def test_rejected_keys_do_not_dilute_the_others(run: ToyRun) -> None:
    run.establish(range(2))
    cohort = run.submit_all(range(2)) + [run.submit(guest, -run.train()) for guest in range(2, 6)]
    assert find_factors(run, cohort) == pytest.approx([1 / 2] * 2 + [0] * 4, abs=1e-4)


def test_a_guest_that_has_changed_its_aggregator_counts_once(run: ToyRun) -> None:
    run.close(run.submit_all(range(3)))
    run.aggregator = run.make_aggregator()
    assert count_workers(run, range(2)) == 3


def test_slow_guests_do_not_dilute_the_others(run: ToyRun) -> None:
    cohort = run.submit_all(range(4)) + run.submit_all(range(4, 8), size=0.1, num_tokens=1)
    assert find_factors(run, cohort)[:4] == pytest.approx([1 / 4] * 4, rel=0.03)


def test_guests_that_still_warm_up_do_not_dilute_the_others(run: ToyRun) -> None:
    cohort = run.submit_all(range(4)) + run.submit_all(range(4, 8), size=2**-7)
    assert find_factors(run, cohort)[:4] == pytest.approx([1 / 4] * 4, rel=0.03)


def test_a_guest_of_another_aggregator_counts_with_its_tokens_whatever_its_size(run: ToyRun) -> None:
    run.close(run.submit_all(range(10, 15)) + run.submit_all([15], size=64))
    run.aggregator = run.make_aggregator()
    assert count_workers(run, range(2)) == 8


def test_a_guest_does_not_inherit_the_tokens_of_tiny_updates_beside_another_aggregator(run: ToyRun) -> None:
    run.close(run.submit_all(range(20, 28)))
    run.aggregator = run.make_aggregator()
    cohort = run.submit_all([0]) + run.submit_all(range(1, 8), size=2**-7)
    assert find_factors(run, cohort)[0] == pytest.approx(1 / 9, rel=0.05)


def test_a_demoted_guest_of_another_aggregator_does_not_count(run: ToyRun) -> None:
    run.establish([10, 11])
    for _ in range(2):
        run.close(run.submit_all([10]) + run.submit_all([11], signal=-1))
    run.aggregator = run.make_aggregator()
    assert count_workers(run, [0]) == 2


# --- Valid records


def sign_aggregate(closed: ClosedCohort) -> None:
    num_tokens = sum(entry.num_counted_tokens for entry in closed.entries)
    sign_record(
        replace(AGGREGATE.body, aggregate=closed.entries, num_tokens=num_tokens, loss_change=closed.loss_change), KEY
    )


arbitrary_updates = st.fixed_dictionaries(
    {
        "scale_codes": st.lists(st.sampled_from([0, 1, 184, 255]) | st.integers(0, 255), min_size=1, max_size=3),
        "signal": st.sampled_from([0.3, 1.0, 1000.0, 0.0, -1.0]),
        "stride": st.sampled_from(STRIDES),
        "num_tokens": st.just(MAX_CLAIM) | st.integers(0, MAX_CLAIM),
        "delay": st.none() | st.floats(min_value=0, allow_infinity=False),
        "name": st.text(st.characters(codec="utf-8"), max_size=32),
    }
)
arbitrary_cohorts = st.dictionaries(st.integers(0, 5), arbitrary_updates)


def submit_arbitrary(run: ToyRun, guest: int, scale_codes: list[int], signal: float, **fields: Any) -> Submitted:
    submitted = run.submit(guest, run.train(signal=signal), **fields)
    submitted.delta.groups[:, 0] = np.resize(scale_codes, len(submitted.delta.groups))
    return submitted


@pytest.mark.long
@settings(deadline=None, max_examples=60)
@given(
    rounds=st.lists(st.tuples(arbitrary_cohorts, st.floats(0, 1)), min_size=1, max_size=4),
    num_established=st.integers(0, 4),
    curvature=st.sampled_from([0.0, 1.0, 1e6]),
)
def test_any_valid_updates_give_an_aggregate_that_can_be_signed(
    rounds: list[tuple[dict[int, Any], float]], num_established: int, curvature: float
) -> None:
    run = ToyRun()
    run.establish(range(num_established))
    run.curvature = curvature
    for updates, progress in rounds:
        cohort = [submit_arbitrary(run, guest, **fields) for guest, fields in updates.items()]
        closed = run.close(cohort, progress=progress, num_members=1)
        used = {make_key(guest) for guest, why in zip(updates, closed.rejections, strict=True) if why is None}
        assert used == {entry.key for entry in closed.entries if entry.num_updates}
        assert all(math.isfinite(guest.reputation) for guest in run.aggregator.guests.values())
        if closed.entries:
            sign_aggregate(closed)


def test_the_largest_claims_can_be_signed_at_the_learning_rate_zero(run: ToyRun) -> None:
    closed = run.close(run.submit_all([2, 1, 0], size=1000, num_tokens=MAX_CLAIM, name="€" * 20), progress=1.0)
    sign_aggregate(closed)
    assert closed.entries[0].name == "€" * 10


def test_demotions_that_do_not_fit_into_an_aggregate_follow_in_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.public.screening.cohort.MAX_AGGREGATE_ENTRIES", 4)
    run = ToyRun()
    run.close(run.submit_all(range(3)))
    for _ in range(3):
        run.close(run.submit_all(range(3), signal=-1))
    aggregates = [run.close(run.submit_all([3, 4])) for _ in range(3)]
    assert [[entry.num_updates for entry in aggregate.entries] for aggregate in aggregates] == [
        [0, 0, 1, 1],
        [0, 1, 1],
        [1, 1],
    ]
    sign_aggregate(aggregates[0])


# --- The state


@pytest.mark.parametrize("is_cleared", [True, False])
def test_only_the_remainder_carries_earlier_cohorts_into_an_aggregate(is_cleared: bool) -> None:
    def compute_second_aggregate(first_guests: range) -> bytes:
        run = ToyRun()
        cohort = run.submit_all(range(4))
        run.close(run.submit_all(first_guests))
        if is_cleared:
            run.aggregator.clear_remainder()
        return bytes(run.close(cohort).delta)

    assert (compute_second_aggregate(range(10, 12)) == compute_second_aggregate(range(20, 25))) == is_cleared


@pytest.mark.parametrize(
    ("name", "fail"),
    [
        ("compute_gradient", mock.Mock(side_effect=DataUnavailable("no text"))),
        ("compare_losses", mock.Mock(side_effect=DataUnavailable("no text"))),
        ("compute_gradient", mock.Mock(side_effect=lambda theta: theta * np.nan)),
    ],
)
def test_a_failed_measurement_changes_nothing(name: str, fail: mock.Mock) -> None:
    def compute_aggregates(num_outages: int) -> list[object]:
        run = ToyRun()
        function = mock.Mock(wraps=getattr(run, name))
        run.aggregator = run.make_aggregator(**{name: function})
        aggregates: list[object] = []
        for num_members in (0, 5, 0, 0):
            cohort = run.submit_all(range(4))
            function.side_effect = fail
            for _ in range(num_outages):
                with pytest.raises(SpikemeshError):
                    run.close(cohort, num_aggregators=3)
            function.side_effect = None
            closed = run.close(cohort, num_members=num_members, num_aggregators=3)
            aggregates.append((bytes(closed.delta), closed.entries))
        return aggregates

    assert compute_aggregates(num_outages=2) == compute_aggregates(num_outages=0)


def test_the_result_does_not_depend_on_tiles_or_files(monkeypatch: pytest.MonkeyPatch) -> None:
    def compute_outcome() -> tuple[np.ndarray, np.ndarray, object]:
        run = ToyRun(size=2 * CHUNK_COORDINATES + 1600)
        run.aggregator = run.make_aggregator(lr_multipliers=[LrMultiplier(slice(1000, CHUNK_COORDINATES + 5), 2.0)])
        start = run.theta
        for _ in range(2):
            closed = run.close([*run.submit_all(range(3)), run.submit(3, stride=4), run.submit(4, -run.train())])
        assert run.aggregator.get_remainder(0) is not None
        return run.theta - start + run.aggregator.get_remainder(0)[:], run.theta - start, closed.rejections

    expected = compute_outcome()
    monkeypatch.setattr(scratch, "MAX_HEAP_BYTES", 1000)
    np.testing.assert_equal(compute_outcome(), expected)

    # Tiles break the ties of top-k differently, which moves a few values from one aggregate to the next.
    monkeypatch.setattr(vector, "TILE_COORDINATES", CHUNK_COORDINATES)
    *vectors, rejections = compute_outcome()
    assert rejections == expected[-1]
    for values, expected_values in zip(vectors, expected, strict=False):
        assert np.linalg.norm(values - expected_values) < 0.1 * np.linalg.norm(expected_values)


def test_any_slice_of_the_weights_with_an_aggregate_can_be_read() -> None:
    run = ToyRun(size=2 * CHUNK_COORDINATES + 1600)
    theta = run.theta
    aggregate = open_delta(run.close([run.submit(0)]).delta, num_coordinates=len(theta))
    weights = WeightsWithDelta(theta, aggregate, EXPONENT)
    for span in (slice(None), slice(5, 5), slice(70_000, 70_500), slice(65_000, None), slice(-9, None)):
        assert np.array_equal(weights[span], run.theta[span])


@pytest.mark.long
def test_memory_grows_with_neither_the_cohort_nor_the_number_of_fragments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vector, "TILE_COORDINATES", CHUNK_COORDINATES)
    monkeypatch.setattr(scratch, "MAX_HEAP_BYTES", 1000)

    def measure_peak_bytes(num_chunks: int, num_guests: int) -> int:
        run = ToyRun(size=num_chunks * CHUNK_COORDINATES, num_fragments=num_chunks)
        gradient = -run.downhill
        aggregator = run.make_aggregator(compute_gradient=lambda _: gradient, compare_losses=lambda _: [np.ones(2)] * 3)
        cohort = run.submit_all(range(num_guests), fragment=0)
        tracemalloc.start()
        try:
            closed = aggregator.close_cohort(cohort, run.theta, num_aggregators=1, progress=0)
            assert count_used(closed.rejections) == num_guests
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    measure_peak_bytes(1, 1)  # The first cohort of a process also allocates the modules that NumPy imports lazily.
    # One more dense vector would take 2 MB, and keeping one tile of each update 2 MB more.
    assert measure_peak_bytes(8, 16) < measure_peak_bytes(2, 8) + 500_000
