"""Tests for the limits that follow from the peers: on one key, on all new keys, and on claimed tokens."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest

from spikemesh.public.protocol import Rejection
from spikemesh.public.screening import outer_step
from spikemesh.public.signs import GROUP_SIZE
from tests.public.screening.toy import (
    GAINS,
    ROUND_TOKENS,
    Floats,
    ToyRun,
    get_sizes,
    get_tokens,
    measure_size,
)


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        ([1, 1, 1, 64], [1, 1, 1, 1.5]),
        ([1, 1, 64, 64, 64], [1, 1, 1.5, 1.5, 1.5]),
        ([1, 1, 1 / 64, 1 / 64, 1 / 64], [1, 1, 1 / 64, 1 / 64, 1 / 64]),
        ([1, 4, 4, 4], [1, 4, 4, 4]),
        ([1, 1 / 64, 1 / 64, 1 / 64], [0.5, 1 / 64, 1 / 64, 1 / 64]),
    ],
)
def test_it_takes_two_thirds_of_the_keys_to_move_the_size_limit(
    run: ToyRun, sizes: list[float], expected: list[float]
) -> None:
    closed = run.close([run.submit(guest, run.train(size)) for guest, size in enumerate(sizes)])
    assert get_sizes(closed) == pytest.approx(expected)


def test_new_keys_do_not_set_the_size_limit(run: ToyRun) -> None:
    run.establish([0])
    assert get_sizes(run.close(run.submit_all([0]) + run.submit_all(range(1, 16), size=0.01)))[0] == 1


def test_a_key_that_is_alone_at_its_aggregator_is_limited_by_the_guests_of_others(run: ToyRun) -> None:
    run.establish(range(3))
    assert get_sizes(run.close(run.submit_all([0], size=64), run.make_aggregator())) == [1.5]


def test_those_who_stayed_count_in_full_when_the_budget_is_raised(run: ToyRun) -> None:
    for _ in range(4):
        run.close(run.submit_all(range(40), size=0.02), progress=0.98)
    for _ in range(4):
        closed = run.close(run.submit_all(range(4)))
        assert get_sizes(closed) == [1] * 4 and get_tokens(closed) == [ROUND_TOKENS] * 4


@pytest.mark.parametrize(("span", "limit"), [(GAINS, 1.5), (slice(0, GROUP_SIZE), 4.5)])
def test_a_key_cannot_spend_its_whole_size_on_one_tensor_or_row(span: slice, limit: float) -> None:
    run = ToyRun(size=16_384 if span != GAINS else 4096)
    run.establish(range(3))
    changes = run.train()
    changes[span] = run.train(size=64, signal=1000)[span]
    assert measure_size(run.find_step([run.submit(0, changes)])[span]) == pytest.approx(limit, rel=0.01)


@pytest.mark.parametrize(("attackers", "max_size"), [([8], 1.5), (range(100, 164), 4.5)], ids=["one", "new"])
def test_keys_have_a_bounded_effect_on_the_orthogonalized_step(attackers: Sequence[int], max_size: float) -> None:
    """The attackers share a target. They may do about as much as a part of `max_size` does to a plain mean."""

    def find_step(attackers: Sequence[int]) -> Floats:
        run = ToyRun()
        run.establish(range(9))
        cohort = run.submit_all(range(8))
        target = run.downhill + 2 * run.draw_noise()
        cohort += [run.submit(guest, target + 2 * run.draw_noise()) for guest in attackers]
        return run.find_step(cohort)[GAINS.stop :]

    honest = find_step([])
    attacked = find_step(attackers)
    assert 0 < measure_size(attacked - honest) < 1.25 * outer_step.compute_outer_lr(8) * max_size / 8
    assert attacked @ honest > 0.45 * honest @ honest


@pytest.mark.parametrize(
    ("num_peers", "num_aggregators", "total", "num_used"), [(9, 1, 4.5, 13), (9, 2, 2.25, 6), (1, 1, 1.5, 4)]
)
def test_new_keys_share_a_limit_and_the_rest_are_told(
    run: ToyRun, num_peers: int, num_aggregators: int, total: float, num_used: int
) -> None:
    run.establish(range(num_peers))
    closed = run.close(run.submit_all(range(num_peers + 20)), num_aggregators=num_aggregators)
    assert get_sizes(closed) == pytest.approx([1] * num_peers + [total / num_used] * num_used, rel=0.02)
    assert closed.rejections[num_peers:] == (None,) * num_used + (Rejection.NEW_KEY_LIMIT,) * (20 - num_used)


def test_a_known_newcomer_is_used_before_fresh_keys(run: ToyRun) -> None:
    run.establish([0])
    run.close(run.submit_all([0, 99]))
    assert run.close(run.submit_all([*range(20), 99])).rejections[-2:] == (Rejection.NEW_KEY_LIMIT, None)


def test_new_keys_take_over_when_all_established_keys_have_left(run: ToyRun) -> None:
    run.establish(range(4))
    run.close(run.submit_all(range(100, 110)))
    assert get_sizes(run.close(run.submit_all(range(100, 110)))) == pytest.approx([1] * 10, rel=0.02)


# --- Claimed tokens


@pytest.mark.parametrize("num_liars", [1, 6])
@pytest.mark.parametrize(("size", "credit"), [(1 / 4, 75), (1, 300), (64, 450)])
def test_a_false_claim_gains_a_bounded_credit(run: ToyRun, num_liars: int, size: float, credit: int) -> None:
    closed = run.close(run.submit_all(range(4)) + run.submit_all(range(4, 4 + num_liars), size, num_tokens=10**9))
    assert get_tokens(closed) == pytest.approx([ROUND_TOKENS] * 4 + [credit] * num_liars, abs=2)


def test_tiny_peers_do_not_inflate_the_credit_of_a_liar(run: ToyRun) -> None:
    closed = run.close(run.submit_all(range(3), size=0.001) + run.submit_all([3], num_tokens=10**9))
    assert get_tokens(closed)[3] == 450


def test_guests_that_are_all_fast_get_what_they_claim(run: ToyRun) -> None:
    assert get_tokens(run.close(run.submit_all(range(3), size=4, num_tokens=1600))) == [1600] * 3


@pytest.mark.parametrize(("size", "credit"), [(1 / 2, 25), (1, 100), (2, 100)])
def test_a_majority_that_claims_nothing_leaves_the_others_some_credit(run: ToyRun, size: float, credit: int) -> None:
    closed = run.close(run.submit_all(range(3), num_tokens=0) + run.submit_all([3], size, num_tokens=1000))
    assert get_tokens(closed) == [0, 0, 0, credit]


def test_small_parts_of_a_gradient_earn_no_more_than_honest_work(run: ToyRun) -> None:
    for _ in range(8):
        part = run.train(size=0.1, signal=2) * np.repeat(run.rng.random(32) < 0.5, GROUP_SIZE)
        closed = run.close([*run.submit_all(range(4)), run.submit(4, part, num_tokens=8 * ROUND_TOKENS)])
        assert get_tokens(closed)[:4] == [ROUND_TOKENS] * 4
        assert get_tokens(closed)[4] < ROUND_TOKENS / 2
