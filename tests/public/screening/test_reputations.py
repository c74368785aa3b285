"""Tests for whose updates are used: reputations, trust and promotion."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest

from spikemesh.public.protocol import Rejection
from spikemesh.public.screening import reputations
from spikemesh.swarm.crdt import AggregateEntry
from tests.public.screening.toy import (
    PLATEAU_SIGNAL,
    ToyRun,
    count_used,
    get_sizes,
    make_key,
    make_update,
)

ESTABLISHED = range(4)


@pytest.mark.parametrize("num_guests", [1, 2, 16])
def test_honest_guests_are_used_at_once_and_established_by_their_third_update(run: ToyRun, num_guests: int) -> None:
    for is_established in (False, False, True, True):
        closed = run.close(run.submit_all(range(num_guests)))
        assert get_sizes(closed) == [1] * num_guests
        assert {entry.is_established for entry in closed.entries} == {is_established}


@pytest.mark.parametrize("num_honest", [0, 2])
@pytest.mark.parametrize("signal", [0, -1])
def test_a_flood_of_useless_keys_does_not_pass_for_a_plateau(run: ToyRun, signal: int, num_honest: int) -> None:
    num_used = 0
    for _ in range(5):
        closed = run.close(run.submit_all(range(num_honest)) + run.submit_all(range(10, 50), signal=signal))
        assert count_used(closed.rejections[:num_honest]) == num_honest
        num_used += count_used(closed.rejections[num_honest:])
    assert num_used <= 0.02 * 5 * 40
    assert sum(guest.is_established for guest in run.aggregator.guests.values()) == num_honest


def test_a_key_with_a_lower_reputation_has_a_lower_size_limit(run: ToyRun) -> None:
    closed = run.close(run.submit_all(range(3)) + run.submit_all([3], size=2, signal=0.1))
    assert get_sizes(closed)[3] == pytest.approx(1.5 * run.get(3).reputation / 10)
    assert get_sizes(closed)[3] < 1


def train_on_plateau(run: ToyRun, guests: Sequence[int], num_rounds: int) -> float:
    """Have the `guests` score about 0.6, and return the mean weight of their updates."""
    aggregates = [run.close(run.submit_all(guests, signal=PLATEAU_SIGNAL)) for _ in range(num_rounds)]
    return sum(sum(get_sizes(aggregate)) for aggregate in aggregates) / num_rounds / len(guests)


def reach_plateau(guests: Sequence[int]) -> ToyRun:
    run = ToyRun()
    run.establish(range(24))
    train_on_plateau(run, guests, num_rounds=12)
    return run


@pytest.mark.parametrize("num_guests", [1, 8])
def test_keys_stay_in_use_on_a_plateau_although_others_have_left_with_top_scores(run: ToyRun, num_guests: int) -> None:
    run.establish(range(24))
    assert train_on_plateau(run, range(num_guests), num_rounds=16) >= 0.95
    assert np.mean([run.get(guest).reputation for guest in range(num_guests)]) < 1.5


def test_newcomers_on_a_plateau_count_in_full_within_four_rounds() -> None:
    run = reach_plateau(range(8))
    train_on_plateau(run, range(100, 108), num_rounds=4)
    assert train_on_plateau(run, range(100, 108), num_rounds=8) >= 0.95


def test_a_restarted_aggregator_uses_and_establishes_newcomers_on_a_plateau() -> None:
    run = reach_plateau(range(8))
    run.aggregator = run.make_aggregator()
    run.aggregator.end_round()
    run.aggregator.end_round()
    assert train_on_plateau(run, range(100, 108), num_rounds=2) >= 0.9
    train_on_plateau(run, range(100, 108), num_rounds=2)
    assert any(run.get(guest).is_established for guest in range(100, 108))


def test_a_sudden_fall_of_all_scores_does_not_lower_the_size_limit(run: ToyRun) -> None:
    run.establish(range(4))
    closed = run.close(run.submit_all(range(4), size=2, signal=-0.02))
    assert count_used(closed.rejections) == 4 and max(get_sizes(closed)) == 2


def test_a_better_score_than_the_typical_one_buys_no_weight() -> None:
    run = reach_plateau(range(8))
    closed = run.close(run.submit_all(range(7), signal=PLATEAU_SIGNAL) + run.submit_all([7], size=64))
    assert get_sizes(closed)[-1] == pytest.approx(1.5)


@pytest.mark.parametrize(("score", "is_established"), [(2.8, False), (3.2, True)])
def test_promotion_takes_a_reputation_that_noise_does_not_reach(score: float, is_established: bool) -> None:
    table = reputations.Reputations()
    for _ in range(5):
        table.add_score(make_update(make_key(0)), score, size=1.0, num_tokens=1)
        table.promote([make_key(0)], now_s=0.0)
    assert table.get(make_key(0)).is_established == is_established


def test_promotion_takes_trusted_updates_in_a_row(run: ToyRun) -> None:
    for signal in (0.1, 0.1, -1, 1, 1):
        run.close(run.submit_all([0], signal=signal))
    assert not run.get(0).is_established


def test_a_key_that_has_regained_its_status_is_not_reported() -> None:
    table = reputations.Reputations()
    table.add_score(make_update(make_key(0)), 10.0, size=1.0, num_tokens=1)
    for _ in range(2):
        table.demote(make_key(0))
        for _ in range(3):
            table.promote([make_key(0)], now_s=0.0)
    assert not table.demoted


def test_one_bad_update_does_not_cost_a_key_its_status(run: ToyRun) -> None:
    run.establish(range(3))
    run.close(run.submit_all([0], signal=-1) + run.submit_all([1, 2]))
    assert run.get(0).is_established


def test_only_so_many_keys_are_established_per_hour(monkeypatch: pytest.MonkeyPatch) -> None:
    burst = 4
    monkeypatch.setattr(reputations, "MAX_PROMOTION_BURST", burst)
    run = ToyRun()

    def count_established_after(after_s: float) -> int:
        run.close(run.submit_all(range(12)), after_s=after_s)
        return sum(guest.is_established for guest in run.aggregator.guests.values())

    assert [count_established_after(0.0) for _ in range(4)][1:] == [0, burst, burst]
    assert count_established_after(180.0) == burst + 3


def test_an_honest_newcomer_is_established_during_a_flood_of_noise(run: ToyRun) -> None:
    run.establish(ESTABLISHED)
    for start in (100, 200, 300):
        closed = run.close(run.submit_all(range(start, start + 63), signal=0) + run.submit_all([*ESTABLISHED, 99]))
    assert [entry.key for entry in closed.entries] == [*map(make_key, [*ESTABLISHED, 99])]


def test_a_key_that_turns_hostile_loses_its_status_quickly_and_for_all_aggregators(run: ToyRun) -> None:
    run.establish(range(3))
    for _ in range(3):
        closed = run.close([run.submit(0, -run.train()), *run.submit_all([1, 2])])
        assert closed.rejections == (Rejection.LOW_REPUTATION, None, None)
    guests = run.make_aggregator().guests
    assert [guests[make_key(guest)].is_established for guest in range(3)] == [False, True, True]


@pytest.mark.parametrize("num_each", [1, 8])
def test_keys_that_turn_to_noise_lose_their_status_even_if_they_are_half_of_all(run: ToyRun, num_each: int) -> None:
    run.establish(range(2 * num_each))
    for _ in range(6):
        run.close(run.submit_all(range(num_each), signal=0) + run.submit_all(range(num_each, 2 * num_each)))
    assert [run.get(guest).is_established for guest in range(2 * num_each)] == [False] * num_each + [True] * num_each


def test_a_key_that_turns_to_noise_loses_its_status_even_if_it_is_alone_at_its_aggregator(run: ToyRun) -> None:
    run.establish(range(2))
    other = run.make_aggregator()
    for _ in range(6):
        if run.close(run.submit_all([1]), other).entries:
            run.aggregator.observe(run.aggregates[-1], is_own=False)
        run.close(run.submit_all([0], signal=0))
    assert [run.get(guest).is_established for guest in range(2)] == [False, True]


def test_keys_that_all_turn_hostile_together_lose_their_status(run: ToyRun) -> None:
    run.establish(ESTABLISHED)
    for _ in range(4):
        run.close([run.submit(guest, -run.train()) for guest in ESTABLISHED])
    assert not any(guest.is_established for guest in run.aggregator.guests.values())


def test_another_aggregator_recovers_the_reputations_from_the_aggregates(run: ToyRun) -> None:
    run.establish(range(4))
    run.close([run.submit(4, name="newcomer")])
    assert run.make_aggregator().guests == run.aggregator.guests


def test_an_old_aggregate_does_not_restore_a_lost_status(run: ToyRun) -> None:
    run.establish([0])
    for _ in range(4):
        run.close([run.submit(0, -run.train(), seq=1)])
    run.aggregator.observe(run.aggregates[-1], is_own=True)
    assert not run.get(0).is_established


def test_a_flood_fills_no_table_and_displaces_no_established_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reputations, "MAX_KEYS", 16)
    run = ToyRun()
    run.establish(ESTABLISHED)
    snapshot = run.aggregator.guests
    run.close(run.submit_all(range(100, 150), signal=-1))
    assert len(run.aggregator.guests) == len(ESTABLISHED) + 16
    assert all(run.get(guest).is_established for guest in ESTABLISHED)
    assert len(snapshot) == len(ESTABLISHED)


def test_the_keys_that_were_silent_the_longest_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reputations, "MAX_KEYS", 2)
    run = ToyRun()
    for guest in (0, 1, 0, 2):
        run.establish([guest])
    assert run.aggregator.guests.keys() == run.make_aggregator().guests.keys() == {make_key(0), make_key(2)}


def test_an_aggregate_cannot_give_a_reputation_beyond_any_score(run: ToyRun) -> None:
    entry = AggregateEntry(key=make_key(0), seq=1, round=1, num_updates=1, num_tokens=1, reputation=1e300)
    snapshot = run.aggregator.guests
    run.aggregator.observe(make_update(b"aggregator", aggregate=(entry,)), is_own=False)
    assert run.get(0).reputation == 10 and not snapshot
