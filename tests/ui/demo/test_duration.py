"""Tests of how the demo chooses and describes its length."""

from __future__ import annotations

import pytest

from spikemesh.ui.demo.duration import BUDGET_S, MIN_ROUNDS, Workload


def make_workload(step_s: float, num_cores: int = 2, full_rounds: int = 48) -> Workload:
    return Workload(full_rounds=full_rounds, inner_steps=22, step_s=step_s, num_cores=num_cores)


def test_fast_machine_trains_all_rounds() -> None:
    workload = make_workload(0.05)
    assert workload.choose_rounds() == 48 and "--full" not in workload.describe(48)


@pytest.mark.parametrize("step_s", [0.08, 0.15, 0.4])
def test_slow_machine_trains_the_rounds_that_fit_in_four_minutes(step_s: float) -> None:
    workload = make_workload(step_s)
    num_rounds = workload.choose_rounds()
    assert workload.estimate_s(num_rounds) <= BUDGET_S < workload.estimate_s(num_rounds + 1) and BUDGET_S < 240
    assert f"{num_rounds} of 48 rounds" in workload.describe(num_rounds) and "--full" in workload.describe(num_rounds)


def test_very_slow_machine_trains_minimum_rounds() -> None:
    assert make_workload(60.0).choose_rounds() == MIN_ROUNDS
    assert make_workload(60.0, full_rounds=2).choose_rounds() == 2


def test_cores_help_until_each_worker_has_one() -> None:
    one, two, five, many = (make_workload(0.2, num_cores).choose_rounds() for num_cores in (1, 2, 5, 64))
    assert one < two < five == many < 48
