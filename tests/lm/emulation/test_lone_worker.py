"""The search for the steps with which one worker equals a swarm. `models/trials` has the test of a whole rehearsal."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.lm.emulation.lone_worker import MAX_RATE_CHANGES, LoneSteps, tune_lone_worker

BEST_RATE = 0.01


def measure(rate: float, num_steps: float) -> float:
    return 10 - 0.3 * math.log(num_steps) + 0.05 * math.log(rate / BEST_RATE) ** 2


@given(st.integers(4, 10_000), st.floats(0.001, 0.999), st.integers(-MAX_RATE_CHANGES, MAX_RATE_CHANGES))
def test_rate_of_the_swarm_does_not_change_the_result(budget_steps: int, position: float, doublings: int) -> None:
    num_steps = 2 * (budget_steps / 2) ** position
    found = tune_lone_worker(measure, measure(BEST_RATE, num_steps), BEST_RATE * 2**doublings, budget_steps)
    assert (found.steps.num_steps, found.steps.relation) == (pytest.approx(num_steps), "about")
    assert found.learning_rate == BEST_RATE


def test_good_rate_is_confirmed_by_two_short_runs() -> None:
    runs = []

    def record(rate: float, num_steps: int) -> float:
        runs.append((rate, num_steps))
        return measure(rate, num_steps)

    found = tune_lone_worker(record, measure(BEST_RATE, 30), BEST_RATE, 102)
    assert runs == [(0.01, 51), (0.01, 25), (0.02, 25), (0.005, 25)]
    assert found.tried_rates == [0.005, 0.01, 0.02]


def test_diverging_rate_is_left() -> None:
    def diverge(rate: float, num_steps: int) -> float:
        return math.nan if rate > BEST_RATE else measure(rate, num_steps)

    found = tune_lone_worker(diverge, measure(BEST_RATE, 30), 2 * BEST_RATE, 100)
    assert (found.steps.num_steps, found.learning_rate) == (pytest.approx(30), BEST_RATE)


def test_tuning_never_makes_the_worker_slower() -> None:
    def stall(rate: float, num_steps: int) -> float:
        return measure(rate, num_steps) if rate == BEST_RATE else measure(BEST_RATE, 27)

    found = tune_lone_worker(stall, measure(BEST_RATE, 30), BEST_RATE, 100)
    assert (found.steps.num_steps, found.learning_rate) == (pytest.approx(30), BEST_RATE)


def test_loss_beyond_the_curve_gives_a_bound() -> None:
    assert tune_lone_worker(measure, 0.0, BEST_RATE, 100).steps == LoneSteps(200, 200, "at least")
    assert tune_lone_worker(measure, 20.0, BEST_RATE, 100).steps == LoneSteps(1, 1, "at most")
