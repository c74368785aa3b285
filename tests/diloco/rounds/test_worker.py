"""A volunteer publishes its rounds, rebases on updates from peers, and resumes after pauses and crashes."""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from spikemesh.diloco.rounds.participation import estimate_participation
from spikemesh.diloco.rounds.worker import Worker
from spikemesh.errors import DuplicateKey, UpdateWithheld
from spikemesh.notices import Code, Notice
from spikemesh.swarm.clock import NICENESS, make_low_priority_thread, run_in_thread
from spikemesh.swarm.codec import LazyTensor
from spikemesh.swarm.crdt import Genesis
from spikemesh.swarm.crdt.moderation import BanKey
from spikemesh.swarm.node import Node
from testbed.sealing import get_visible
from testbed.simulator.cluster import (
    USER_PAUSE,
    Cluster,
    NumpyTrainer,
    make_budget_genesis,
    make_virtual_volunteer,
)
from testbed.simulator.fixtures import THETA0, make_identity, make_update
from tests.swarm.node.mesh import ROUND_S, Mesh, each_backend


@pytest.fixture
def cluster(tmp_path: Path, genesis: Genesis) -> Cluster:
    return Cluster(tmp_path, genesis=genesis)


def make_worker(
    cluster: Cluster,
    node: Node,
    number: int,
    *,
    num_rounds: int = 4,
    get_pause_reason: Callable[[], Notice | None] = lambda: None,
) -> tuple[Worker, NumpyTrainer]:
    trainer = NumpyTrainer(number)
    folder = cluster.folder / f"node-{number}"
    return make_virtual_volunteer(node, trainer, folder, num_rounds, get_pause_reason=get_pause_reason), trainer


def after_each_step(trainer: NumpyTrainer, action: Callable[[], None]) -> None:
    train_step = trainer.train_step

    def step_and_act(progress: float) -> Any:
        report = train_step(progress)
        action()
        return report

    trainer.train_step = step_and_act  # type: ignore[method-assign]


async def resume(node: Node, trainer: NumpyTrainer, folder: Path) -> None:
    """Let `trainer` load the saved state, without training."""
    paused = make_virtual_volunteer(node, trainer, folder, 100, get_pause_reason=lambda: USER_PAUSE)
    task = asyncio.ensure_future(paused.run())
    await asyncio.sleep(1.0)
    task.cancel()
    await asyncio.wait({task})


async def test_rounds_are_published_and_change_the_merged_weights(cluster: Cluster) -> None:
    node = await cluster.start(1)
    worker, trainer = make_worker(cluster, node, 1)
    await worker.run()
    assert [update.round for update in get_visible(node.ledger.records).values()] == [1, 2, 3, 4]
    assert worker.statistics().state == "done"
    assert worker.statistics().num_tokens == 4 * 3 * 2
    theta = node.ledger.materialize(node.ledger.replica.accumulator)
    assert not np.array_equal(theta, THETA0)
    np.testing.assert_array_equal(trainer.rebased_on[0], THETA0)


async def test_two_volunteers_converge_and_count_each_other_as_authors(cluster: Cluster) -> None:
    first = await cluster.start(1)
    second = await cluster.start(2, first)
    workers = [make_worker(cluster, first, 1), make_worker(cluster, second, 2)]
    await asyncio.gather(*(worker.run() for worker, _ in workers))
    await cluster.wait_until_equal(first, second)
    assert {n for _, trainer in workers for n, _ in trainer.updates} <= {1, 2}
    assert any(n == 2 for _, trainer in workers for n, _ in trainer.updates)


async def test_merged_model_is_measured_at_the_start_of_each_round(cluster: Cluster) -> None:
    node = await cluster.start(1)
    worker, trainer = make_worker(cluster, node, 1)
    bad, delta = make_update(5, 1)

    def spoil_in_the_second_round() -> None:
        if trainer.step == 6:
            node.ledger.insert([bad], {bad.body.delta_hash: delta})
            trainer.loss = 3.0

    trainer.loss = 2.0
    after_each_step(trainer, spoil_in_the_second_round)
    await worker.run()
    (rise,) = worker.statistics().notices
    assert (rise.code, rise.fields["best_loss"], rise.fields["loss"]) == (Code.LOSS_RISEN, 2.0, 3.0)


async def test_rebase_between_steps_preserves_the_local_update(cluster: Cluster) -> None:
    node = await cluster.start(1)
    worker, trainer = make_worker(cluster, node, 1)
    record, delta = make_update(5, 1)
    local_updates = []

    def receive_in_the_first_step() -> None:
        local_updates.append(trainer.live - trainer.base)
        if trainer.step == 1:
            node.ledger.insert([record], {record.body.delta_hash: delta})
        elif trainer.step == 2:
            np.testing.assert_array_equal(trainer.base, node.ledger.materialize(node.ledger.replica.accumulator)[:])
            assert not np.array_equal(trainer.base, THETA0)

    after_each_step(trainer, receive_in_the_first_step)
    await worker.run()
    alone = NumpyTrainer(1)
    for local_update in local_updates[:3]:
        alone.train_step(0.0)
        np.testing.assert_allclose(local_update, alone.live - alone.base, atol=1e-6)


async def test_constant_stream_of_updates_leaves_time_for_steps(cluster: Cluster) -> None:
    node = await cluster.start(1)
    worker, trainer = make_worker(cluster, node, 1, num_rounds=1)
    rebase = trainer.rebase

    def rebase_and_receive(theta: Any) -> None:
        rebase(theta)
        assert len(trainer.rebased_on) <= 3 + trainer.step
        record, delta = make_update(5, len(trainer.rebased_on))
        node.ledger.insert([record], {record.body.delta_hash: delta})

    trainer.rebase = rebase_and_receive  # type: ignore[method-assign]
    await worker.run()
    assert len(trainer.updates) == 1


async def test_stop_during_compression_still_publishes_the_round(cluster: Cluster) -> None:
    node = await cluster.start(1)
    worker, trainer = make_worker(cluster, node, 1)
    compute_update = trainer.compute_update
    update_model = Mock()

    def stop_and_compute(*participation: Any) -> Any:
        task.cancel()
        trainer.learner.update_model = update_model  # type: ignore[method-assign]
        return compute_update(*participation)

    trainer.compute_update = stop_and_compute  # type: ignore[method-assign, assignment]
    task = asyncio.ensure_future(worker.run())
    await asyncio.wait({task})
    assert task.cancelled()
    assert (len(node.ledger.records), trainer.step) == (1, 3)
    assert not update_model.called, "the outer optimizer lacks the update, so the model keeps its own weights"


@pytest.mark.parametrize("lost", ["nothing", "the record of the last round", "the newest state"])
async def test_restart_resumes_after_the_last_published_round(cluster: Cluster, tmp_path: Path, lost: str) -> None:
    """The crash comes after publishing, between saving the state and publishing, or loses the saved state."""
    node = await cluster.start(1)
    worker, trainer = make_worker(cluster, node, 1, num_rounds=3)
    if lost == "the record of the last round":
        await _fail_to_publish(node, worker, after=2)
    else:
        await worker.run()
    published = node.ledger.records.get_latest(node.id).seq
    state = trainer.learner.state()
    await cluster.stop(1)
    if lost == "the newest state":
        (tmp_path / "node-1" / "optimizer" / f"0-{published}.safetensors").unlink()
    node = await cluster.start(1)
    worker, restarted = make_worker(cluster, node, 1, num_rounds=5)
    await resume(node, restarted, tmp_path / "node-1")
    assert restarted.step == {"nothing": 9, "the record of the last round": 6, "the newest state": 0}[lost]
    if lost == "nothing":
        np.testing.assert_array_equal(restarted.live, restarted.base + state["local_update"])
    await worker.run()
    assert [(record.body.seq, record.body.round) for record in node.ledger.records] == [(n, n) for n in range(1, 6)]


async def test_folder_holds_two_optimizer_states_during_a_save_and_one_at_rest(
    cluster: Cluster, tmp_path: Path
) -> None:
    worker, trainer = make_worker(cluster, await cluster.start(1), 1, num_rounds=3)
    folder = tmp_path / "node-1" / "optimizer"
    get_state = trainer.state
    before_saves = []
    folder.mkdir()
    (folder / "7-1.safetensors").write_bytes(b"saved before a rollback")

    def list_files() -> list[np.ndarray]:
        before_saves.append([path.stem for path in folder.glob("*.safetensors")])
        return [np.zeros(1, np.uint8)]

    trainer.state = lambda copy: get_state(copy=copy) | {"probe": LazyTensor(np.dtype(np.uint8), (1,), list_files)}
    await worker.run()
    assert before_saves == [[], ["0-1"], ["0-2"]]
    assert [path.stem for path in folder.iterdir()] == ["0-3"]


class Died(BaseException):
    """Simulates a kill. No `except Exception` clause catches it."""


async def _fail_to_publish(node: Node, worker: Worker, *, after: int) -> None:
    """Publish `after` rounds, then crash before the next record reaches the disk."""
    real_publish = node.publish

    async def publish_or_die(record: Any, delta: bytes) -> bool:
        if record.body.seq > after:
            raise Died
        return await real_publish(record, delta)

    node.publish = publish_or_die  # type: ignore[method-assign]
    with pytest.raises(Died):
        await worker.run()


async def test_diverged_state_does_not_replace_the_last_published_one(cluster: Cluster) -> None:
    node = await cluster.start(1)
    worker, trainer = make_worker(cluster, node, 1, get_pause_reason=lambda: USER_PAUSE if trainer.step > 3 else None)
    task = asyncio.ensure_future(worker.run())
    await cluster.clock.sleep(3600.0)
    trainer.live[0] = np.nan
    task.cancel()
    await asyncio.wait({task})
    worker, restarted = make_worker(cluster, node, 1, num_rounds=1)
    await worker.run()
    assert restarted.step == 3 and np.isfinite(restarted.live).all()


async def test_clean_shutdown_resumes_mid_round(cluster: Cluster, tmp_path: Path) -> None:
    node = await cluster.start(1)
    worker, trainer = make_worker(cluster, node, 1, num_rounds=2)

    def cancel_after_two_steps() -> None:
        if trainer.step == 2:
            task.cancel()
            worker.rounds.stop()  # Cancellation would do this while a real thread is still training.

    after_each_step(trainer, cancel_after_two_steps)
    task = asyncio.ensure_future(worker.run())
    await asyncio.wait({task})
    assert task.cancelled()
    assert len(node.ledger.records) == 0
    await cluster.stop(1)
    node = await cluster.start(1)
    worker, restarted = make_worker(cluster, node, 1, num_rounds=1)
    await resume(node, restarted, tmp_path / "node-1")
    assert restarted.learner.round_steps == restarted.step == 2
    np.testing.assert_allclose(restarted.live, trainer.live, atol=1e-8)
    await worker.run()
    assert restarted.step == 3  # Only the rest of the round is trained.


@pytest.mark.parametrize("restart", [False, True], ids=["resumed", "restarted while paused"])
@pytest.mark.genesis(make_budget_genesis(2))
async def test_pause_stops_between_steps_and_resumes_there(cluster: Cluster, restart: bool) -> None:
    node = await cluster.start(1)
    reason: Notice | None = None
    worker, trainer = make_worker(cluster, node, 1, num_rounds=2, get_pause_reason=lambda: reason)

    def pause_after_two_steps() -> None:
        nonlocal reason
        reason = USER_PAUSE if trainer.step == 2 else None

    after_each_step(trainer, pause_after_two_steps)
    task = asyncio.ensure_future(worker.run())
    await cluster.clock.sleep(3600.0)
    statistics = worker.statistics()
    assert (trainer.step, statistics.state, statistics.pause_reason) == (2, "paused", USER_PAUSE)
    assert not trainer.updates
    if restart:
        task.cancel()
        await asyncio.wait({task})
        worker, trainer = make_worker(cluster, node, 1, num_rounds=2)
        task = asyncio.ensure_future(worker.run())
    reason = None
    await task
    statistics = worker.statistics()
    assert (trainer.step, len(trainer.updates), statistics.state, statistics.pause_reason) == (6, 2, "done", None)
    assert trainer.progress[-4:] == pytest.approx([2 / 6, 3 / 6, 4 / 6, 5 / 6])  # The schedule resumes too.


def make_counts(**num_visible: int) -> dict[bytes, int]:
    return {name.encode().ljust(32): number for name, number in num_visible.items()}


@pytest.mark.parametrize(
    ("starts", "now", "num_reachable", "expected"),
    [
        ([make_counts(), make_counts()], make_counts(), 0, (1, 0.0)),
        ([make_counts(), make_counts()], make_counts(), 3, (4, 0.0)),
        ([make_counts(me=1, a=1), make_counts(me=2, a=2)], make_counts(me=2, a=3), 5, (2, 0.0)),
        ([make_counts(a=1, b=1), make_counts(a=2, b=2)], make_counts(a=3, b=3, c=1), 5, (4, 0.0)),
        ([make_counts(a=1), make_counts(a=4)], make_counts(a=7), 1, (2, 2.0)),
        ([make_counts(a=5), make_counts(a=5)], make_counts(a=5), 1, (2, 0.0)),
        ([make_counts(a=1, b=1), make_counts(a=2, b=2)], make_counts(a=4, b=3), 1, (3, 0.0)),
        # Training peers count until a whole round has shown who is active. Otherwise the k-th volunteer to finish the
        # first round would count only k signers, and all would overshoot.
        ([make_counts(), make_counts()], make_counts(a=1), 7, (8, 0.0)),
        ([make_counts(), make_counts(me=1)], make_counts(me=1, a=1), 7, (2, 0.0)),
    ],
)
def test_participation_counts_authors_and_staleness(
    starts: list[dict[bytes, int]], now: dict[bytes, int], num_reachable: int, expected: tuple[int, float]
) -> None:
    assert estimate_participation(starts, now, b"me".ljust(32), num_reachable) == expected


def test_only_the_training_thread_has_low_priority() -> None:
    def niceness() -> int:
        return os.getpriority(os.PRIO_PROCESS, threading.get_native_id())

    async def scenario() -> None:
        before = niceness()
        for requested, training in ((NICENESS, make_low_priority_thread()), (15, make_low_priority_thread(15))):
            expected = max(before, requested) if sys.platform == "linux" else before
            assert training.submit(niceness).result() == training.submit(niceness).result() == expected
        assert niceness() == await run_in_thread(niceness) == before

    asyncio.run(scenario())


@each_backend
async def test_withheld_update_changes_no_model_and_resets_the_optimizer(mesh: Mesh, tmp_path: Path) -> None:
    admin = await mesh.join(0)
    _ = await mesh.join(1)
    volunteer, trainer = mesh.make_worker(1, tmp_path, 3)
    compute_update = trainer.compute_update

    def diverge_in_the_second_round(*participation: Any) -> Any:
        if trainer.step == 6:
            trainer.live = trainer.live * np.float32("nan")
            raise UpdateWithheld("it is not finite")
        assert np.isfinite(trainer.live).all()
        return compute_update(*participation)

    trainer.compute_update = diverge_in_the_second_round  # type: ignore[method-assign, assignment]
    await volunteer.run()
    await mesh.settle(2)
    assert [(record.body.seq, record.body.round) for record in admin.ledger.records] == [(1, 1), (2, 3)]
    statistics = volunteer.statistics()
    assert statistics.num_unpublished == 1
    assert [notice.code for notice in statistics.notices] == [Code.UPDATE_NOT_MERGED]
    assert [event.fields["reason"] for event in mesh.find_events(1, Code.OWN_UPDATE_WITHHELD)] == ["it is not finite"]


@each_backend
@pytest.mark.parametrize("has_open_invite", [True, False])
async def test_copied_key_is_detected_and_both_copies_count(mesh: Mesh, tmp_path: Path, has_open_invite: bool) -> None:
    """With an active invite the node asks for a new key. Without one, a new key would be no member, so it warns."""
    admin = await mesh.join(0)
    _ = await mesh.join(1)
    await mesh.publish(1)
    if not has_open_invite:
        await mesh.join(2)
        await mesh.publish(2)
        await mesh.settle(2)
        await mesh.decide(BanKey(make_identity(2).id, retract=True))
    await mesh.settle(1)
    task = asyncio.ensure_future(mesh.make_worker(1, tmp_path, 8)[0].run())
    await mesh.wait_until(lambda: mesh.nodes[1].ledger.records.num_visible == 2, timeout_s=2 * ROUND_S)
    copied, delta = make_update(1, 2, time_s=int(mesh.clock.time_s()))
    await admin.publish(copied, delta)
    await asyncio.wait([task])
    assert isinstance(task.exception(), DuplicateKey) == has_open_invite
    assert bool(mesh.find_events(1, Code.KEY_IN_USE)) != has_open_invite
    await mesh.settle()
    assert [body.seq for body in get_visible(admin.ledger.records).values()].count(2) == 2


async def test_worker_forgets_its_old_updates_without_taking_them_for_a_copy(
    mesh: Mesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("spikemesh.diloco.policy.COPY_CHECK_UPDATES", 3)
    await mesh.join(1)
    worker, _ = mesh.make_worker(1, tmp_path, 8)
    await worker.run()
    assert len(worker.rounds.policy._published) == 3


@each_backend
@pytest.mark.on_disk
async def test_restored_backup_continues_after_its_last_published_round(mesh: Mesh, tmp_path: Path) -> None:
    admin = await mesh.join(0)
    folder = tmp_path / "node-1"
    backup = tmp_path / "backup"
    for num_rounds in (2, 4, 6):
        await mesh.join(1)
        await mesh.make_worker(1, tmp_path, num_rounds)[0].run()
        await mesh.settle(num_rounds)
        await mesh.stop(1)
        if num_rounds == 2:
            shutil.copytree(folder, backup)
        elif num_rounds == 4:
            shutil.rmtree(folder)
            backup.rename(folder)
    assert [record.body.seq for record in admin.ledger.records] == [1, 2, 3, 4, 5, 6]


@each_backend
async def test_restored_backup_keeps_its_key_when_its_later_updates_arrive(mesh: Mesh, tmp_path: Path) -> None:
    """The backup trains offline first, so it reuses the sequence numbers of the updates that it has lost."""
    admin = await mesh.join(0)
    for seq in (1, 2):
        await admin.publish(*make_update(1, seq, time_s=int(mesh.clock.time_s())))
    await mesh.clock.sleep(ROUND_S)
    node = await mesh.join(1, is_connected=False)
    worker, _ = mesh.make_worker(1, tmp_path, 8)
    training = asyncio.ensure_future(worker.run())
    await mesh.wait_until(lambda: node.ledger.records.num_visible == 1, timeout_s=2 * ROUND_S)
    await mesh.connect(1)
    await mesh.wait_until_equal(admin, node)
    assert not training.done()
    await training
    await mesh.settle(2 + 8)
    assert not mesh.find_events(1, Code.KEY_IN_USE)


@each_backend
async def test_banned_volunteer_pauses_and_reports_why(mesh: Mesh, tmp_path: Path) -> None:
    _ = await mesh.join(0)
    node = await mesh.join(1)
    volunteer, _ = mesh.make_worker(1, tmp_path, 100)
    task = asyncio.ensure_future(volunteer.run())
    await mesh.settle(2)
    await mesh.decide(BanKey(node.id))
    await mesh.clock.sleep(10 * ROUND_S)
    await mesh.settle(2)
    assert volunteer.statistics().pause_reason.fields == {"role": "banned"}
    task.cancel()
