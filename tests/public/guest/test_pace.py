"""A guest trains less in a new run and while its audits fail, and returns to its full speed afterward."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from spikemesh.public.guest.pace import Pace
from spikemesh.public.limits import SHORT_ROUND_STEPS
from spikemesh.public.protocol import Rejection
from testbed.simulator.fixtures import STEP_TOKENS
from testbed.simulator.guests import QuadraticModel
from tests.public.test_streaming import (
    ROUND_S,
    STEP_S,
    StreamingGuest,
    count_steps_per_round,
    make_streaming_genesis,
    start,
)
from tests.swarm.node.mesh import Mesh

FAILED = Rejection.FAILED_AUDIT


@pytest.mark.parametrize(
    ("outcomes", "is_limited"),
    [
        ([FAILED, None] * 5, False),
        ([Rejection.UNPROVEN, Rejection.LOST, Rejection.LOW_REPUTATION] * 2, False),
        ([FAILED, FAILED], True),
        ([FAILED, Rejection.UNPROVEN, FAILED], True),
    ],
)
def test_only_failed_audits_in_a_row_slow_a_guest_down(outcomes: list[Rejection | None], is_limited: bool) -> None:
    pace = Pace()
    for outcome in outcomes:
        pace.add_outcome(outcome, num_tokens=1000)
    assert pace.max_tokens < 1000 if is_limited else pace.max_tokens == math.inf


@pytest.mark.long
@pytest.mark.genesis(make_streaming_genesis())
@pytest.mark.parametrize("max_steps", [10, 20])
async def test_guest_whose_long_rounds_fail_contributes_with_shorter_ones_and_then_recovers(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, max_steps: int
) -> None:
    _, (guest,) = await start(mesh, model, tmp_path, steps_s=(STEP_S,))
    model.audit.max_tokens[guest.node.id] = max_steps * STEP_TOKENS
    await mesh.clock.sleep(12 * ROUND_S)
    before = guest.num_credited_steps
    await mesh.clock.sleep(12 * ROUND_S)
    assert guest.num_credited_steps - before >= 12 * max_steps / 8

    model.audit.max_tokens.clear()
    await mesh.clock.sleep(16 * ROUND_S)
    before = guest.num_credited_steps
    await mesh.clock.sleep(2 * ROUND_S)
    assert guest.num_credited_steps - before == pytest.approx(2 * count_steps_per_round(), abs=2)


@pytest.mark.genesis(make_streaming_genesis())
async def test_only_the_first_rounds_of_a_run_are_short(mesh: Mesh, model: QuadraticModel, tmp_path: Path) -> None:
    _, (first,) = await start(mesh, model, tmp_path, steps_s=(STEP_S,))
    await mesh.clock.sleep(2 * ROUND_S)
    assert SHORT_ROUND_STEPS < first.trainer.step < count_steps_per_round()

    await mesh.clock.sleep(8 * ROUND_S)
    late = StreamingGuest(await mesh.join(11, invite=None), 11, model, tmp_path, STEP_S)
    before = first.trainer.step
    await mesh.clock.sleep(2 * ROUND_S)
    assert first.trainer.step - before == pytest.approx(2 * count_steps_per_round(), abs=2)
    assert late.trainer.step > count_steps_per_round()
