from __future__ import annotations

import pytest

from spikemesh.public.screening.brake import MIN_LR_FACTOR, compute_lr_factor
from tests.public.screening.toy import ToyRun, to_dense


@pytest.mark.parametrize(
    ("losses", "factor"),
    [
        pytest.param([], 1, id="no point"),
        pytest.param([4.0, 3.0, 3.05, 3.08, 3.02], 1, id="noise"),
        pytest.param([4.0, 3.92, 4.51], 1 / 2, id="a spike"),
        pytest.param([3.0, 3.05, 3.1, 3.15], 1 / 4, id="small rises add up"),
        pytest.param([3.0, 4.0, 3.8, 3.5], 1 / 2, id="recovering"),
        pytest.param([3.0, 4.0, 2.9, 2.8], 1, id="recovered"),
        pytest.param([3.0, *range(4, 20)], MIN_LR_FACTOR, id="training never stops"),
    ],
)
def test_factor_follows_the_curve(losses: list[float], factor: float) -> None:
    assert compute_lr_factor(losses) == pytest.approx(factor)


def test_the_brake_scales_the_aggregate_and_costs_no_credit() -> None:
    def close(lr_factor: float) -> tuple[float, object]:
        run = ToyRun()
        cohort = run.submit_all(range(4))
        closed = run.aggregator.close_cohort(cohort, run.theta, num_aggregators=1, progress=0, lr_factor=lr_factor)
        assert not closed.find_scaled_down()
        return float(to_dense(closed.delta, len(run.theta)).std()), closed.entries

    full, entries = close(1)

    assert close(MIN_LR_FACTOR) == (pytest.approx(MIN_LR_FACTOR * full, rel=0.01), entries)
