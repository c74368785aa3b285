"""Aggregators and guests follow a new length of rounds, and a node on hold takes nothing but decisions."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from unittest import mock

import pytest
from msgspec.structs import replace

from spikemesh.errors import DataError
from spikemesh.notices import Code
from spikemesh.swarm.crdt import Settings
from spikemesh.swarm.crdt.moderation import AddSealer, Steer
from testbed.simulator.cluster import USER_PAUSE
from testbed.simulator.fixtures import STEP_TOKENS
from testbed.simulator.guests import QuadraticModel, get_aggregator
from tests.public.aggregator.test_aggregator import GUEST, list_aggregates
from tests.public.guest.test_rounds import ROUND_S, make_genesis, start_guest
from tests.swarm.node.mesh import Mesh

pytestmark = pytest.mark.genesis(make_genesis())


@pytest.mark.parametrize(
    ("genesis", "new_s"), [(make_genesis(), 100.0), (replace(make_genesis(), round_s=3000.0), 32.0)]
)
async def test_guest_follows_within_two_rounds(mesh: Mesh, model: QuadraticModel, tmp_path: Path, new_s: float) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path)
    await mesh.clock.sleep(40)
    await mesh.decide(Steer(Settings(round_s=new_s)))
    await mesh.clock.sleep(2 * new_s)
    await guest.wait_for_credit(mesh, 1.5 * new_s / ROUND_S)
    assert list_aggregates(founder)[-1].num_tokens / STEP_TOKENS == pytest.approx(new_s, rel=0.15)
    assert guest.num_lost_steps == 0


async def test_a_large_history_lengthens_the_rounds_without_losing_work(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path)
    await guest.wait_for_credit(mesh, 3)
    paced_s = 15 * ROUND_S
    monkeypatch.setattr("spikemesh.public.limits.find_paced_round_s", lambda *_: paced_s)
    await mesh.clock.sleep(3 * paced_s)
    assert list_aggregates(founder)[-1].num_tokens / STEP_TOKENS == pytest.approx(paced_s, rel=0.15)
    assert guest.num_lost_steps == 0


@pytest.mark.parametrize(("new_rate", "num_resets"), [(0.6, 0), (0.1, 1)])
async def test_guest_drops_its_local_weights_after_a_steep_cut(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, new_rate: float, num_resets: int
) -> None:
    await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path)
    learner = guest.trainer.learner
    with (
        mock.patch.object(learner, "reset", wraps=learner.reset) as reset,
        mock.patch.object(guest.node.events, "emit") as emit,
    ):
        for rate in (1.0, new_rate):
            await mesh.decide(Steer(Settings(learning_rate=rate)))
            await guest.wait_for_credit(mesh, 3)
    assert reset.call_count == num_resets
    assert sum(call.args[0].code is Code.ROUND_DISCARDED for call in emit.call_args_list) == num_resets


async def test_newly_named_aggregator_reports_missing_data_before_any_guest_needs_it(
    mesh: Mesh, model: QuadraticModel
) -> None:
    await mesh.join(0, screening=model.screening)
    broken = dataclasses.replace(model.screening, compute_gradient=mock.Mock(side_effect=DataError("no text")))
    second = await mesh.join(1, screening=broken)
    await mesh.clock.sleep(ROUND_S)
    await mesh.decide(AddSealer(second.id))
    await mesh.wait_until(lambda: get_aggregator(second).outage == "no text", timeout_s=ROUND_S)


async def test_guest_on_hold_neither_trains_nor_downloads_and_then_catches_up(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path)
    await start_guest(mesh, model, tmp_path, GUEST + 1)
    await guest.wait_for_credit(mesh)
    ledger = guest.node.ledger
    ledger.hold = USER_PAUSE
    digest = ledger.replica.digest
    step = guest.trainer.step
    await mesh.clock.sleep(3 * ROUND_S)
    await founder.sealer.seal()
    await mesh.decide(Steer(Settings(learning_rate=0.5)))
    await mesh.clock.sleep(ROUND_S)
    assert ledger.replica.digest == digest != founder.ledger.replica.digest and guest.trainer.step <= step + 1
    assert ledger.roster.settings.learning_rate == 0.5
    assert guest.node.catch_up.highest_offered < founder.ledger.records.rank

    ledger.hold = None
    await guest.wait_for_credit(mesh, 3)
