"""Tests for the limits that follow from the peers: the size of an update, and its weight."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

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
def test_it_takes_two_thirds_of_the_tokens_to_move_the_size_limit(
    run: ToyRun, sizes: list[float], expected: list[float]
) -> None:
    closed = run.close([run.submit(guest, run.train(size)) for guest, size in enumerate(sizes)])
    assert get_sizes(closed) == pytest.approx(expected)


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


def test_a_key_has_a_bounded_effect_on_the_orthogonalized_step() -> None:
    """The attacker has a target. It may do about as much as one part of the size 1.5 does to a plain mean."""

    def find_step(attackers: Sequence[int]) -> Floats:
        run = ToyRun()
        run.establish(range(9))
        cohort = run.submit_all(range(8))
        target = run.downhill + 2 * run.draw_noise()
        cohort += [run.submit(guest, target + 2 * run.draw_noise()) for guest in attackers]
        return run.find_step(cohort)[GAINS.stop :]

    honest = find_step([])
    attacked = find_step([8])
    assert 0 < measure_size(attacked - honest) < 1.25 * outer_step.compute_outer_lr(8) * 1.5 / 8
    assert attacked @ honest > 0.45 * honest @ honest


def test_a_crowd_of_slow_keys_does_not_set_the_size_limit(run: ToyRun) -> None:
    slow = run.submit_all(range(1, 7), size=0.001, num_tokens=ROUND_TOKENS // 4)
    assert get_sizes(run.close(run.submit_all([0]) + slow))[0] == 1


def test_new_keys_take_over_when_all_established_keys_have_left(run: ToyRun) -> None:
    run.establish(range(4))
    assert get_sizes(run.close(run.submit_all(range(100, 110)))) == pytest.approx([1] * 10, rel=0.02)


def test_fast_guests_among_slow_ones_get_their_full_size_and_credit(run: ToyRun) -> None:
    for _ in range(3):
        closed = run.close(run.submit_all(range(3), size=2, num_tokens=400) + run.submit_all(range(3, 15)))
        assert get_tokens(closed) == [400] * 3 + [ROUND_TOKENS] * 12
        assert [entry.weight for entry in closed.entries] == [1] * 15
