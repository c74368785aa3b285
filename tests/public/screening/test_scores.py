"""Tests for the scores of updates and of their tensors."""

from __future__ import annotations

from unittest import mock

import pytest

from spikemesh.public.protocol import Rejection
from spikemesh.utils.coordinates import LrMultiplier
from tests.public.screening.toy import (
    GAINS,
    UNIT,
    ToyRun,
    get_sizes,
)


def test_changes_to_a_frozen_tensor_earn_no_reputation(run: ToyRun) -> None:
    run.aggregator = run.make_aggregator(lr_multipliers=[LrMultiplier(GAINS, 0.0)])
    changes = run.train()
    changes[GAINS.stop :] = 0
    assert run.close([run.submit(0, changes), run.submit(1)]).rejections == (Rejection.LOW_REPUTATION, None)


def test_a_few_huge_gradients_do_not_decide_a_score(run: ToyRun) -> None:
    changes = run.train()
    changes[0] = UNIT
    run.downhill[0] = -1000.0
    assert run.close([run.submit(0, changes)]).rejections == (None,)
    # Without a cap, that one value would outweigh all others, and leave a score of about 0.
    assert run.get(0).reputation > 8


def test_earlier_gradients_count_whatever_their_scale_and_then_fade(run: ToyRun) -> None:
    gradients = [-run.downhill] + [1000 * run.draw_noise() for _ in range(12)]
    run.aggregator = run.make_aggregator(compute_gradient=mock.Mock(side_effect=gradients))
    for guest in range(13):
        run.close(run.submit_all([guest], signal=0.5))
    assert run.get(1).reputation > 8 and run.get(12).reputation < 3


def test_bare_gradients_do_not_raise_the_bar_for_training(run: ToyRun) -> None:
    for _ in range(4):
        closed = run.close(run.submit_all([0]) + run.submit_all(range(1, 5), signal=2))
    assert get_sizes(closed)[0] == pytest.approx(1)


def test_gains_that_go_uphill_are_left_out_of_a_good_update(run: ToyRun) -> None:
    changes = run.train(signal=1)
    changes[GAINS] = run.train(signal=-0.2)[GAINS]
    step = run.find_step([run.submit(0, changes)])
    assert step.any() and not step[GAINS].any()


def test_a_matrix_that_goes_uphill_stays_in_a_good_update(run: ToyRun) -> None:
    changes = run.train(signal=-0.2)
    changes[GAINS] = run.train(signal=2)[GAINS]
    assert run.find_step([run.submit(0, changes)])[GAINS.stop :].any()


def test_an_oversized_tensor_cannot_vouch_for_matrices_that_go_uphill(run: ToyRun) -> None:
    changes = run.train(signal=-2)
    changes[GAINS] = run.train(size=256, signal=2)[GAINS]
    closed = run.close([*run.submit_all(range(4)), run.submit(4, changes)])
    # Only the gains are left. They are a quarter of the parameters, and have been clipped to the size 1.5.
    assert get_sizes(closed)[4] == pytest.approx(1.5 / 2, rel=0.02)


@pytest.mark.filterwarnings("error")
def test_an_empty_update_earns_nothing_and_has_the_lowest_score(run: ToyRun) -> None:
    run.establish(range(2))
    assert run.close(run.submit_all(range(3), size=0)).rejections == (Rejection.LOW_REPUTATION,) * 3
    assert run.get(2).reputation == -10
