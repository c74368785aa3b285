"""Tests for whose updates are used: reputations, promotion and the limits on new keys."""

from __future__ import annotations

import itertools

import numpy as np
import pytest

from spikemesh.swarm.codec import Rejection
from spikemesh.swarm.pooling import reputations
from spikemesh.swarm.pooling.reputations import MIN_ESTABLISHED_KEYS, PROMOTIONS_PER_HOUR
from tests.swarm.pooling.toy import ToyRun, count_used, count_used_beside_poison, make_key

ESTABLISHED = range(MIN_ESTABLISHED_KEYS)


@pytest.mark.parametrize("num_guests", [1, 2, 16])
def test_honest_guests_are_used_from_their_first_update(num_guests: int) -> None:
    run = ToyRun()
    for _ in range(8):
        assert count_used(run.close(run.submit_all(range(num_guests))).rejections) == num_guests
    assert all(guest.is_established for guest in run.sealer.guests.values())


@pytest.mark.parametrize("signal", [0, -1])
def test_half_of_the_keys_attack_from_the_start(signal: int) -> None:
    run = ToyRun()
    used = []
    for _ in range(12):
        attacks = [run.submit(8 + i, 10 * (signal * run.train() + 0.01 * run.draw_noise())) for i in range(8)]
        closed = run.close(attacks + run.submit_all(range(8)))
        used.append([rejection is None for rejection in closed.rejections])
    assert np.mean(np.array(used)[:, :8]) < 0.05
    assert np.array(used)[2:, 8:].all()
    assert [run.get(guest).is_established for guest in range(16)] == [True] * 8 + [False] * 8


@pytest.mark.parametrize("are_keys_fresh", [True, False])
@pytest.mark.parametrize("batch_size", [1, 40])
def test_noise_alone_does_not_spend_the_budget(batch_size: int, are_keys_fresh: bool) -> None:
    run = ToyRun()
    keys = itertools.count() if are_keys_fresh else itertools.cycle(range(batch_size))
    rejections: list[Rejection | None] = []
    for _ in range(120 // batch_size):
        rejections += run.close(run.submit_noise(itertools.islice(keys, batch_size))).rejections
    # The very first keys of a run have the benefit of the doubt.
    assert count_used(rejections[:40]) <= 4
    assert count_used(rejections[40:]) == 0


@pytest.mark.parametrize("batch_size", [1, 8])
def test_new_keys_have_a_fifth_of_the_pools_whatever_the_size_of_a_batch(batch_size: int) -> None:
    run = ToyRun()
    run.establish(ESTABLISHED)
    established = itertools.cycle(ESTABLISHED)
    fresh = itertools.count(100)
    num_new = 0
    for _ in range(40 // batch_size):
        batch = run.submit_all([*itertools.islice(established, batch_size), *itertools.islice(fresh, 3 * batch_size)])
        rejections = run.close(batch).rejections
        assert count_used(rejections[:batch_size]) == batch_size
        num_new += count_used(rejections[batch_size:])
    assert 40 / 4 <= num_new <= 40 / 4 + reputations.MAX_SAVED_ROOM


def test_new_keys_take_over_when_all_established_keys_have_left() -> None:
    run = ToyRun()
    run.establish(ESTABLISHED)
    num_used = [count_used(run.close(run.submit_all(range(100, 110))).rejections) for _ in range(4)]
    assert num_used[2:] == [10, 10]


def test_an_honest_newcomer_is_established_during_a_flood_of_noise() -> None:
    run = ToyRun()
    run.establish(ESTABLISHED)
    for start in (100, 200, 300):
        closed = run.close(run.submit_noise(range(start, start + 63)) + run.submit_all([*ESTABLISHED, 99]))
    assert [entry.key for entry in closed.entries] == [*map(make_key, [*ESTABLISHED, 99])]


def test_only_so_many_keys_are_established_per_hour(monkeypatch: pytest.MonkeyPatch) -> None:
    burst = 4
    monkeypatch.setattr(reputations, "MAX_PROMOTION_BURST", burst)
    run = ToyRun()

    def count_established_after(after_s: float) -> int:
        run.close(run.submit_all(range(12)), after_s=after_s)
        return sum(guest.is_established for guest in run.sealer.guests.values())

    assert [count_established_after(0.0) for _ in range(4)][1:] == [0, burst, burst]
    assert count_established_after(180.0) == burst + PROMOTIONS_PER_HOUR // 20


def test_a_key_that_turns_hostile_loses_its_status_quickly_and_for_all_sealers() -> None:
    run = ToyRun()
    run.establish(range(3))
    for _ in range(3):
        closed = run.close([run.submit(0, -run.train()), *run.submit_all([1, 2])])
        assert closed.rejections == (Rejection.LOW_REPUTATION, None, None)
    guests = run.make_sealer().guests
    assert [guests[make_key(guest)].is_established for guest in range(3)] == [False, True, True]


@pytest.mark.parametrize("num_each", [1, 8])
def test_keys_that_turn_to_noise_lose_their_status_even_if_they_are_half_of_all(num_each: int) -> None:
    run = ToyRun()
    run.establish(range(2 * num_each))
    for _ in range(14):
        run.close(run.submit_noise(range(num_each)) + run.submit_all(range(num_each, 2 * num_each)))
    assert [run.get(guest).is_established for guest in range(2 * num_each)] == [False] * num_each + [True] * num_each


def test_established_keys_stay_in_use_when_all_scores_fall() -> None:
    """Late in a run, an honest update is mostly noise. Here its score has a mean of about 0.8."""
    run = ToyRun()
    guests = range(12)
    run.establish(guests)
    rejections: list[Rejection | None] = []
    for _ in range(24):
        batch = [run.submit(guest, -0.00025 * run.theta + 0.01 * run.draw_noise()) for guest in guests]
        rejections += run.close(batch).rejections
    assert np.mean([run.get(guest).reputation for guest in guests]) < 1.2
    assert count_used(rejections) >= 0.98 * len(rejections)


@pytest.mark.parametrize(("num_guests", "num_gone"), [(1, 0), (5, 0), (4, 3), (8, 16)])
def test_a_run_can_spend_its_budget_when_the_model_has_stopped_improving(num_guests: int, num_gone: int) -> None:
    """Honest scores are then hardly above noise. Guests who have left earlier still have high reputations.

    Neither members nor new keys, which cost nothing, may make a sealer compare with those.
    """
    run = ToyRun()
    guests = range(num_guests)
    run.establish(range(num_guests + num_gone))
    run.establish(guests)
    run.establish(guests)
    rejections: list[Rejection | None] = []
    for _ in range(24):
        batch = [run.submit(guest, -0.00005 * run.theta + 0.01 * run.draw_noise()) for guest in guests]
        batch += run.submit_noise(range(100, 104))
        rejections += run.close(batch, num_members=24).rejections[:num_guests]
    assert np.mean([run.get(guest).reputation for guest in guests]) < reputations.MIN_REPUTATION
    assert count_used(rejections) >= 0.9 * len(rejections)


def test_a_key_that_turns_to_noise_loses_its_status_even_if_it_is_alone_at_its_sealer() -> None:
    run = ToyRun()
    run.establish(range(2))
    other = run.make_sealer()
    for _ in range(14):
        if run.close(run.submit_all([1]), other).entries:
            run.sealer.observe(run.pools[-1], is_own=False)
        run.close(run.submit_noise([0]))
    assert [run.get(guest).is_established for guest in range(2)] == [False, True]


def test_keys_that_all_turn_hostile_together_lose_their_status() -> None:
    run = ToyRun()
    run.establish(ESTABLISHED)
    for _ in range(4):
        run.close([run.submit(guest, -run.train()) for guest in ESTABLISHED])
    assert not any(guest.is_established for guest in run.sealer.guests.values())


def test_another_sealer_recovers_the_reputations_from_the_pools() -> None:
    run = ToyRun()
    run.establish(range(4))
    run.close([run.submit(4, name="newcomer")])
    assert run.make_sealer().guests == run.sealer.guests


def test_an_old_pool_does_not_restore_a_lost_status() -> None:
    run = ToyRun()
    run.establish([0])
    for _ in range(4):
        run.close([run.submit(0, -run.train())])
    run.sealer.observe(run.pools[-1], is_own=True)
    assert not run.get(0).is_established


def test_new_keys_cannot_have_every_pool_withheld() -> None:
    num_used = count_used_beside_poison(ToyRun(), ESTABLISHED, num_batches=21)
    assert 0.85 * 20 * len(ESTABLISHED) <= num_used < 20 * len(ESTABLISHED)


def test_a_flood_fills_no_table_and_displaces_no_established_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reputations, "MAX_KEYS", 16)
    run = ToyRun()
    run.establish(ESTABLISHED)
    snapshot = run.sealer.guests
    run.close(run.submit_noise(range(100, 150)))
    assert len(run.sealer.guests) == len(ESTABLISHED) + 16
    assert all(run.get(guest).is_established for guest in ESTABLISHED)
    assert len(snapshot) == len(ESTABLISHED)
