"""The rehearsal cannot type a command that its guides do not show, and does not tune on its test split."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from benchmarks.swarm.rehearsal_parts.guide import require_in_guide
from benchmarks.swarm.speedup_parts.reference import LoneCurve, Setting
from benchmarks.swarm.speedup_parts.runs import Overrides
from spikemesh.lm.presets import load_preset


@pytest.mark.parametrize(
    "line",
    [
        "spikemesh join",
        "spikemesh join TICKET --allow-private-addresses",
        "spikemesh admin ban runs/open 3fa85c01d2 --yes",
        "spikemesh join runs/a --bind 0.0.0.0:1",
    ],
)
def test_command_of_a_guide_may_have_other_values(line: str) -> None:
    require_in_guide(line)


@pytest.mark.parametrize(
    "line",
    [
        "make demo",
        "rm -r runs/open",
        "spikemesh admin retract runs/open 9b1de4a07c",
        "spikemesh join TICKET --device cpu",
        "spikemesh init runs/open --public --set outer.round_s=8",
    ],
)
def test_other_command_or_other_options_are_refused(line: str) -> None:
    with pytest.raises(ValueError, match="left the guide"):
        require_in_guide(line)


def test_lone_worker_is_tuned_on_one_split_and_scored_on_another() -> None:
    def make_loss(best_batch: int, offset: float) -> Callable[[int, Overrides], float]:
        return lambda tokens, overrides: offset + 1e5 / tokens + abs(overrides["train.batch_size"] - best_batch)

    validation_loss = make_loss(best_batch=8, offset=1.0)
    test_loss = make_loss(best_batch=2, offset=2.0)
    curve = LoneCurve(validation_loss, load_preset("nano").train, 100_000, Setting(4), score=test_loss)
    assert curve.find_tokens(test_loss(200_000, {"train.batch_size": 8})) == pytest.approx(200_000)
    assert {point.setting.batch_size for point in curve.points} == {8}
