"""Workers share one budget: they train until it is spent, and resume when it no longer is."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.diloco.rounds.progress import ProgressEstimate
from spikemesh.diloco.rounds.worker import MIN_FRUITLESS_ROUNDS, Worker
from spikemesh.errors import UpdateWithheld
from spikemesh.notices import Code
from spikemesh.swarm.crdt import Roster, Settings
from spikemesh.swarm.crdt.moderation import BanInvite, BanKey, Steer
from testbed.simulator.cluster import ROUND_TOKENS, make_budget_genesis
from testbed.simulator.fixtures import make_update, peer_id
from tests.swarm.node.mesh import ROUND_S, Mesh, each_backend


async def train_whenever_allowed(worker: Worker) -> None:
    """Do what a node does with its worker."""
    while True:
        await worker.run()
        await worker.wait_until_unfinished()


async def wait_until_done(mesh: Mesh, workers: list[Worker]) -> None:
    await mesh.wait_until(lambda: all(worker.statistics().state == "done" for worker in workers), timeout_s=600)


@pytest.mark.genesis(make_budget_genesis(30))
async def test_faster_worker_publishes_more_and_all_stop_together(mesh: Mesh, tmp_path: Path) -> None:
    """The fastest worker must not finish first and then idle."""

    async def train(number: int, round_s: float) -> float:
        await mesh.make_worker(number, tmp_path, round_s=round_s)[0].run()
        return mesh.clock.monotonic_s()

    for number in range(3):
        await mesh.join(number)
    stop_times_s = await asyncio.gather(train(0, 3 * ROUND_S), train(1, ROUND_S), train(2, 3 * ROUND_S))
    await mesh.settle()
    records = mesh.nodes[0].ledger.records
    assert records.counts[peer_id(1)] >= 2.5 * max(records.counts[peer_id(0)], records.counts[peer_id(2)])
    assert max(stop_times_s) - min(stop_times_s) <= 3 * ROUND_S
    assert 30 <= records.num_visible <= 32, "only rounds that end at the same moment can exceed the budget"


@each_backend
@pytest.mark.genesis(make_budget_genesis(10))
async def test_retracting_a_spammer_returns_the_budget_and_restarts_the_workers(mesh: Mesh, tmp_path: Path) -> None:
    """Four keys of one invite end the run with negligible updates, and a ban resumes it."""
    admin = await mesh.join(0)
    worker, trainer = mesh.make_worker(0, tmp_path)
    training = asyncio.ensure_future(train_whenever_allowed(worker))
    await mesh.settle(1)
    spammer = await mesh.join(1)
    for key in range(1, 5):
        for seq in range(1, 4):
            await spammer.publish(*make_update(key, seq, run_id=mesh.run_id, num_tokens=ROUND_TOKENS))
    await wait_until_done(mesh, [worker])
    assert len(trainer.updates) < 10

    await mesh.leave(1)
    await mesh.decide(BanInvite("default", retract=True))
    await mesh.clock.sleep(12 * ROUND_S)
    assert worker.statistics().state == "done"
    assert admin.ledger.records.counts == {admin.id: 10}
    training.cancel()


@each_backend
@pytest.mark.genesis(make_budget_genesis(2))
async def test_workers_follow_the_budget_up_and_down(mesh: Mesh, tmp_path: Path) -> None:
    """The admin extends a finished run in place, and then ends it early."""
    admin = await mesh.join(0, is_training=False)
    await mesh.join(1)
    worker, trainer = mesh.make_worker(1, tmp_path)
    training = asyncio.ensure_future(train_whenever_allowed(worker))
    await wait_until_done(mesh, [worker])
    assert trainer.progress == pytest.approx([step / 6 for step in range(6)])

    await mesh.decide(Steer(Settings(budget_tokens=100 * ROUND_TOKENS)))
    await mesh.settle(4)
    assert trainer.progress[6] == pytest.approx(2 / 100) and trainer.num_resets == 0
    assert worker.statistics().eta_s == pytest.approx(96 * ROUND_S, rel=0.05)

    await mesh.decide(Steer(Settings(budget_tokens=ROUND_TOKENS)))
    await wait_until_done(mesh, [worker])
    await mesh.settle()
    assert admin.ledger.records.num_visible <= 6
    training.cancel()


@pytest.mark.parametrize(("num_earlier", "num_own"), [(3, 2), (5, 0)])
@pytest.mark.genesis(make_budget_genesis(5))
async def test_late_worker_trains_only_what_is_left(mesh: Mesh, tmp_path: Path, num_earlier: int, num_own: int) -> None:
    await mesh.join(0)
    await mesh.publish(0, num_earlier, num_tokens=ROUND_TOKENS)
    await mesh.seal()
    await mesh.join(1)
    worker, trainer = mesh.make_worker(1, tmp_path)
    await worker.run()
    assert len(trainer.updates) == worker.statistics().round == num_own
    assert all(progress >= num_earlier / 5 for progress in trainer.progress)


@each_backend
@pytest.mark.genesis(make_budget_genesis(1))
async def test_update_that_claims_more_than_a_round_counts_only_once_rounds_are_that_long(mesh: Mesh) -> None:
    admin = await mesh.join(0)
    cheater = await mesh.join(1)
    excessive = make_update(1, 1, run_id=mesh.run_id, num_tokens=ROUND_TOKENS + 1)
    assert not await cheater.publish(*excessive)
    with mock.patch.object(Roster, "admits", return_value=True):  # A cheater's node does not check its updates.
        assert await cheater.publish(*excessive)
    await admin.admission.admit([excessive[0].wire], cheater.transport.address)
    await admin.clock.sleep(60)
    assert admin.ledger.records.num_tokens == 0

    # An honest update can overtake the decision in the same way, so it must not be rejected for good.
    await mesh.decide(Steer(Settings(round_tokens=2 * ROUND_TOKENS)))
    await mesh.wait_until(lambda: admin.ledger.records.num_tokens == ROUND_TOKENS + 1, timeout_s=300)


@pytest.mark.genesis(make_budget_genesis(2))
async def test_worker_whose_rounds_are_all_withheld_says_that_it_does_not_advance(mesh: Mesh, tmp_path: Path) -> None:
    await mesh.join(0)
    worker, trainer = mesh.make_worker(0, tmp_path)
    training = asyncio.ensure_future(worker.run())

    def is_reported() -> bool:
        return Code.NOT_ADVANCING in {notice.code for notice in worker.statistics().notices}

    with mock.patch.object(trainer, "compute_update", side_effect=UpdateWithheld("it is not finite")):
        await mesh.wait_until(is_reported, timeout_s=600)
    assert worker.statistics().round == MIN_FRUITLESS_ROUNDS
    await training
    assert len(trainer.updates) == 2 and not is_reported()


@pytest.mark.parametrize("num_workers", [1, 4])
def test_progress_of_workers_in_step_grows_evenly_within_their_rounds(num_workers: int) -> None:
    """The run has only two rounds per worker, and the others' updates arrive three steps late."""
    round_tokens = 10
    estimate = ProgressEstimate(round_tokens)
    estimate.num_workers = num_workers
    progresses = []
    for step in range(20):
        other_tokens = (num_workers - 1) * round_tokens if step >= 13 else 0
        progresses.append(estimate.update(step + other_tokens, 2 * num_workers * round_tokens))
        estimate.count_step(1)
    assert progresses[:11] == pytest.approx([step / 20 for step in range(11)])
    assert all(0 < later - earlier <= 1.001 / 20 for earlier, later in pairwise(progresses))
    assert progresses[-1] >= 0.85


@given(st.lists(st.tuples(st.integers(0, 200), st.integers(1, 8))))
def test_progress_leads_the_known_tokens_by_at_most_a_round_per_other_worker(steps: list[tuple[int, int]]) -> None:
    """The known tokens may also fall, when updates are removed."""
    estimate = ProgressEstimate(round_tokens=10)
    for known_tokens, num_workers in steps:
        estimate.num_workers = num_workers
        estimate.count_step(3)
        progress = estimate.update(known_tokens, budget_tokens=95)
        assert min(1, known_tokens / 100) <= progress <= min(1, (known_tokens + 10 * (num_workers - 1)) / 100)


@pytest.mark.genesis(make_budget_genesis(4))
async def test_ban_resumes_a_run_whose_budget_the_key_has_spent(mesh: Mesh, tmp_path: Path) -> None:
    await mesh.join(0)
    cheater = await mesh.join(1)
    await mesh.join(2)
    await mesh.publish(1, 3, num_tokens=ROUND_TOKENS)
    await mesh.settle(3)
    await mesh.seal()
    worker, trainer = mesh.make_worker(2, tmp_path)
    await worker.run()
    assert len(trainer.updates) == 1
    await mesh.settle(4)

    await mesh.decide(BanKey(cheater.id))
    await asyncio.wait_for(worker.wait_until_unfinished(), 60)
    await worker.run()
    assert len(trainer.updates) == 4


def test_a_fast_worker_among_slow_ones_does_not_run_ahead() -> None:
    """The 99 others are twenty times slower, and all work is published at the end of each round."""
    estimate = ProgressEstimate(round_tokens=20)
    estimate.num_workers = 100
    run_round_tokens = 20 + 99
    budget_tokens = 20 * run_round_tokens
    for step in range(20 * 19):
        num_rounds, num_steps = divmod(step, 20)
        progress = estimate.update(num_rounds * run_round_tokens + num_steps, budget_tokens)
        estimate.count_step(1)
        if num_rounds >= 5:
            assert 20 * progress == pytest.approx(step / 20, abs=1.5)
