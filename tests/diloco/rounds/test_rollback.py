"""After a rollback, volunteers continue from the restored weights and keep nothing from the rejected ones."""

from __future__ import annotations

import asyncio
from pathlib import Path

import numpy as np
import pytest

from spikemesh.notices import Code
from spikemesh.swarm.crdt.moderation import Rollback
from spikemesh.swarm.node import Node
from testbed.sealing import get_visible
from testbed.simulator.cluster import make_budget_genesis
from tests.swarm.node.mesh import ROUND_S, Mesh, each_backend


def get_rounds(node: Node) -> list[int]:
    return [record.body.round for record in node.ledger.records if record.id in get_visible(node.ledger.records)]


def find_round(node: Node, number: int) -> bytes:
    return next(key for key, body in get_visible(node.ledger.records).items() if body.round == number)


@each_backend
@pytest.mark.parametrize("restart", ["never", "before the rollback arrives", "after the rollback arrives"])
async def test_rollback_discards_the_unfinished_round_and_the_optimizer_state(
    mesh: Mesh, tmp_path: Path, restart: str
) -> None:
    admin = await mesh.join(0)
    _ = await mesh.join(1)
    is_held = True
    volunteer, trainer = mesh.make_worker(1, tmp_path, 5, lambda: "by a test" * (is_held and trainer.step == 11))
    task = asyncio.ensure_future(volunteer.run())
    await mesh.clock.sleep(6 * ROUND_S)
    await mesh.settle(3)
    assert trainer.learner.round_steps == 2
    if restart != "never":
        task.cancel()  # This saves the unfinished round.
        await asyncio.wait([task])
    if restart == "before the rollback arrives":
        await mesh.stop(1)
    await mesh.decide(Rollback(find_round(admin, 2)))
    await mesh.settle(1)
    restored = admin.ledger.materialize(admin.ledger.replica.accumulator)[:]
    if restart != "never":
        if restart == "after the rollback arrives":
            await mesh.stop(1)
        await mesh.join(1, is_connected=False)
        volunteer, trainer = mesh.make_worker(1, tmp_path, 5, lambda: "by a test" * is_held)
        trainer.seed += 100  # This trainer ignores the weights, so it would repeat the delta of round 1.
        task = asyncio.ensure_future(volunteer.run())
        await mesh.clock.sleep(ROUND_S)
        assert trainer.learner.round_steps == (2 if restart == "before the rollback arrives" else 0)
        await mesh.connect(1)
        await mesh.settle(1)
    is_held = False
    num_steps = trainer.step
    await mesh.wait_until(lambda: volunteer.statistics().state == "training", timeout_s=ROUND_S)
    await mesh.clock.sleep(0.1)
    assert (trainer.learner.round_steps, volunteer.statistics().round) == (0, 1)
    assert trainer.num_resets == (restart != "after the rollback arrives")
    np.testing.assert_array_equal(trainer.live, restored)
    await task
    await mesh.settle(5)
    assert get_rounds(admin) == [1, 2, 3, 4, 5] and trainer.step == num_steps + 4 * 3
    assert len([*(tmp_path / "node-1" / "optimizer").iterdir()]) == 1


@each_backend
@pytest.mark.genesis(make_budget_genesis(3))
async def test_finished_volunteer_resumes_after_a_rollback(mesh: Mesh, tmp_path: Path) -> None:
    admin = await mesh.join(0)
    _ = await mesh.join(1)
    volunteer, trainer = mesh.make_worker(1, tmp_path)
    await volunteer.run()
    waiting = asyncio.ensure_future(volunteer.wait_until_unfinished())
    await mesh.settle(3)
    (last,) = await mesh.publish(0)
    await mesh.settle(4)
    assert not waiting.done()

    await mesh.decide(Rollback(last.id))  # All of the volunteer's updates precede it, and spend the budget.
    await asyncio.wait_for(waiting, 60)
    await volunteer.run()
    assert (len(trainer.updates), volunteer.statistics().state) == (3, "done")

    await mesh.decide(Rollback(find_round(admin, 3)))
    await asyncio.wait_for(volunteer.wait_until_unfinished(), 60)
    await volunteer.run()
    await mesh.settle(3)
    assert get_rounds(admin) == [1, 2, 3] and len(trainer.updates) == 4
    assert mesh.find_events(1, Code.ROLLED_BACK)[0].fields["round"] == 3


@each_backend
async def test_updates_from_before_a_rollback_do_not_count_when_they_arrive_later(mesh: Mesh, tmp_path: Path) -> None:
    admin = await mesh.join(0)
    _ = await mesh.join(1)
    _, poison = await mesh.publish(0, 2)
    await mesh.settle(2)
    await mesh.stop(1)
    await mesh.decide(Rollback(poison.id))
    await mesh.join(1, is_connected=False)
    volunteer, trainer = mesh.make_worker(1, tmp_path, 4)
    await volunteer.run()
    await mesh.connect(1)
    await mesh.settle(1)
    await volunteer.run()
    await mesh.settle(5)
    assert trainer.num_resets == 1 and get_rounds(admin) == [1, 1, 2, 3, 4]
