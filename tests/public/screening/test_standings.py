"""Tests for whose updates are used: reputations and trust."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest

from spikemesh.public.protocol import Rejection
from spikemesh.public.screening import standings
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
def test_honest_guests_are_used_and_established_at_once(run: ToyRun, num_guests: int) -> None:
    for _ in range(3):
        closed = run.close(run.submit_all(range(num_guests)))
        assert get_sizes(closed) == [1] * num_guests
        assert all(entry.is_established for entry in closed.entries)


@pytest.mark.parametrize("signal", [0, -1])
def test_a_majority_of_useless_keys_does_not_pass_for_a_plateau(run: ToyRun, signal: int) -> None:
    for _ in range(5):
        closed = run.close(run.submit_all(range(4)) + run.submit_all(range(10, 16), signal=signal))
        assert closed.rejections[:4] == (None,) * 4
    assert closed.rejections[4:] == (Rejection.LOW_REPUTATION,) * 6


def test_an_update_without_tokens_is_invalid(run: ToyRun) -> None:
    assert run.close([run.submit(0), run.submit(1, num_tokens=0)]).rejections == (None, Rejection.INVALID)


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


def test_a_key_that_has_passed_again_is_not_reported_as_demoted(run: ToyRun) -> None:
    run.close(run.submit_all([0]))
    for _ in range(3):
        run.close(run.submit_all([0], signal=-1))
    assert not run.get(0).is_established
    run.establish([0])
    assert [entry.key for entry in run.close(run.submit_all([1])).entries] == [make_key(1)]


def test_one_bad_update_does_not_cost_a_key_its_next_one(run: ToyRun) -> None:
    run.establish(range(3))
    run.close(run.submit_all([0], signal=-1) + run.submit_all([1, 2]))
    assert run.close(run.submit_all(range(3))).rejections == (None,) * 3


def test_a_key_that_turns_hostile_is_rejected_at_once_and_for_all_aggregators(run: ToyRun) -> None:
    run.establish(range(3))
    for _ in range(3):
        closed = run.close([run.submit(0, -run.train()), *run.submit_all([1, 2])])
        assert closed.rejections == (Rejection.LOW_REPUTATION, None, None)
    closed = run.close([run.submit(0, -run.train()), *run.submit_all([1, 2])], run.make_aggregator())
    assert closed.rejections == (Rejection.LOW_REPUTATION, None, None)


@pytest.mark.parametrize("num_each", [1, 8])
def test_keys_that_turn_to_noise_are_rejected_even_if_they_are_half_of_all(run: ToyRun, num_each: int) -> None:
    run.establish(range(2 * num_each))
    for _ in range(6):
        closed = run.close(run.submit_all(range(num_each), signal=0) + run.submit_all(range(num_each, 2 * num_each)))
    assert closed.rejections == (Rejection.LOW_REPUTATION,) * num_each + (None,) * num_each


def test_a_key_that_turns_to_noise_is_rejected_even_if_it_is_alone_at_its_aggregator(run: ToyRun) -> None:
    run.establish(range(2))
    other = run.make_aggregator()
    for _ in range(6):
        if run.close(run.submit_all([1]), other).entries:
            run.aggregator.observe(run.aggregates[-1], is_own=False)
        closed = run.close(run.submit_all([0], signal=0))
    assert closed.rejections == (Rejection.LOW_REPUTATION,)


def test_keys_that_all_turn_hostile_together_are_rejected(run: ToyRun) -> None:
    run.establish(ESTABLISHED)
    for _ in range(4):
        closed = run.close([run.submit(guest, -run.train()) for guest in ESTABLISHED])
        assert not closed.entries


def test_another_aggregator_recovers_the_reputations_from_the_aggregates(run: ToyRun) -> None:
    run.establish(range(4))
    run.close([run.submit(4, name="newcomer")])
    assert run.make_aggregator().guests == run.aggregator.guests


def test_an_old_aggregate_does_not_restore_a_lost_status(run: ToyRun) -> None:
    run.establish([0])
    for _ in range(11):
        run.close([run.submit(0, -run.train(), seq=1)])
    run.aggregator.observe(run.aggregates[-1], is_own=True)
    assert not run.get(0).is_established


def test_a_flood_fills_no_table_and_displaces_no_established_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(standings, "MAX_KEYS", 16)
    run = ToyRun()
    run.establish(ESTABLISHED)
    snapshot = run.aggregator.guests
    run.close(run.submit_all(range(100, 150), signal=-1))
    assert len(run.aggregator.guests) == len(ESTABLISHED) + 16
    assert all(run.get(guest).is_established for guest in ESTABLISHED)
    assert len(snapshot) == len(ESTABLISHED)


def test_the_keys_that_were_silent_the_longest_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(standings, "MAX_KEYS", 2)
    run = ToyRun()
    for guest in (0, 1, 0, 2):
        run.establish([guest])
    assert run.aggregator.guests.keys() == run.make_aggregator().guests.keys() == {make_key(0), make_key(2)}


def test_an_aggregate_cannot_give_a_reputation_beyond_any_score(run: ToyRun) -> None:
    entry = AggregateEntry(key=make_key(0), seq=1, round=1, num_updates=1, num_tokens=1, reputation=1e300)
    snapshot = run.aggregator.guests
    run.aggregator.observe(make_update(b"aggregator", aggregate=(entry,)), is_own=False)
    assert run.get(0).reputation == 10 and not snapshot
