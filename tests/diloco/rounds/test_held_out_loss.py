"""Test when the merged model counts as clearly worse than its best."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

import pytest

from spikemesh.diloco.rounds.held_out_loss import FILE_NAME, MAX_CHECK_TIME_FRACTION, LossMonitor
from spikemesh.diloco.rounds.worker import Worker
from spikemesh.notices import Code, Notice
from spikemesh.swarm.crdt import Record
from spikemesh.swarm.crdt.moderation import Retract, Rollback
from spikemesh.swarm.node import Node
from spikemesh.utils.units import BITS_PER_BYTE, LossUnit
from testbed.simulator.cluster import USER_PAUSE, Cluster, LimitedRounds
from testbed.simulator.fixtures import THETA0, make_aggregate_update, make_entry, make_update, peer_id
from testbed.simulator.guests import PUBLIC_GENESIS

ME, ADA, BOB = range(3)


class Watched:
    """A node whose model has the losses that the test dictates."""

    def __init__(self, node: Node, folder: Path) -> None:
        self.node = node
        self.monitor = LossMonitor(node, folder, BITS_PER_BYTE)
        self.initial_loss = 5.0

    def add(self, *workers: int) -> list[Record]:
        """Merge one update by each of `workers`."""
        ledger = self.node.ledger
        added = []
        for worker in workers:
            number = len(ledger.records) + 1
            fields = {"clock": number, "rollback_id": ledger.manifest.body.rollback_id, "run_id": ledger.run_id}
            record, delta = make_update(worker, number, **fields)
            added += ledger.insert([record], {record.body.delta_hash: delta})
        assert len(added) == len(workers)
        return added

    def measure(self, loss: float) -> Notice | None:
        """Return the warning, if there is one."""
        self.monitor.check(lambda theta: self.initial_loss if theta is THETA0 else loss)
        return self.monitor.describe_rise()


@pytest.fixture
def watched(cluster: Cluster, tmp_path: Path) -> AbstractAsyncContextManager[Watched]:
    @asynccontextmanager
    async def start() -> AsyncIterator[Watched]:
        async with cluster:
            yield Watched(await cluster.start(ME), tmp_path)

    return start()


@pytest.mark.parametrize(
    ("is_attached", "initial_loss", "losses", "is_worse"),
    [
        (False, 5.5, [3.93, 4.1], False),
        (False, 5.5, [0.5, 0.58], False),
        (False, 5.5, [2.0, 2.08, 2.16, 2.24], True),  # No single rise is large.
        (False, 5.5, [2.0, 3.0, 2.05], False),
        (True, 2.3, [0.3, 0.15, 0.35], False),
        (True, 2.3, [0.001, 0.05], False),
        (True, 0.004, [0.001, 0.01], False),
        (True, 2.3, [0.15, 0.5], True),
        (True, 2300.0, [150.0, 350.0], False),
        (True, -0.1, [-0.9, -0.85], False),
        (True, -0.1, [-0.9, -0.5], True),
        (True, float("inf"), [1.0, 2.0], True),
        (True, 2.3, [0.1, float("nan"), 2.0], True),
    ],
)
async def test_only_a_clear_rise_above_the_best_counts(
    watched: Watched, tmp_path: Path, initial_loss: float, losses: list[float], is_attached: bool, is_worse: bool
) -> None:
    watched.monitor = LossMonitor(watched.node, tmp_path, LossUnit() if is_attached else BITS_PER_BYTE)
    watched.initial_loss = initial_loss
    for loss in losses:
        watched.add(ADA)
        warning = watched.measure(loss)
    assert bool(warning) == is_worse


@pytest.mark.parametrize("unit", [BITS_PER_BYTE, LossUnit()])
async def test_warning_has_both_losses_and_a_command_that_works(
    watched: Watched, tmp_path: Path, unit: LossUnit
) -> None:
    watched.monitor = LossMonitor(watched.node, tmp_path, unit)
    watched.measure(2.0)
    watched.add(ADA)
    warning = watched.measure(3.0)
    assert (warning.code, warning.fields) == (Code.LOSS_RISEN, {"best_loss": 2.0, "loss": 3.0})
    assert "spikemesh admin log" in warning.hint
    assert ("--measure" in warning.hint) == (unit is BITS_PER_BYTE)


@pytest.mark.parametrize(("is_guest", "has_own_data"), [(True, False), (True, True), (False, False)])
@pytest.mark.genesis(PUBLIC_GENESIS)
async def test_guest_is_warned_only_if_it_brings_its_own_data(
    cluster: Cluster, tmp_path: Path, is_guest: bool, has_own_data: bool
) -> None:
    node = await (cluster.start(BOB, invite=None) if is_guest else cluster.start(BOB))
    worker = Worker(node=node, loop=lambda _: asyncio.sleep(0), folder=tmp_path, has_own_data=has_own_data)
    watched = Watched(node, tmp_path)
    worker.loss_monitor = watched.monitor
    watched.measure(2.0)
    record, delta = make_aggregate_update(ME, 1, [make_entry(peer_id(ADA), 1)], run_id=node.ledger.run_id)
    node.ledger.insert([record], {record.body.delta_hash: delta})
    assert watched.measure(3.0)
    assert bool(worker.statistics().notices) == (has_own_data or not is_guest)


async def test_warning_ends_as_soon_as_the_admin_removes_an_update(watched: Watched) -> None:
    watched.add(ME)
    watched.measure(2.0)
    (harmful,) = watched.add(ADA)
    assert watched.measure(3.0)
    await watched.node.admin.apply(Retract((harmful.id,)))
    assert watched.monitor.describe_rise() is None


@pytest.mark.parametrize("change", ["nothing", "data", "damage", "retraction", "rollback"])
async def test_best_loss_survives_a_restart_unless_it_is_void(watched: Watched, tmp_path: Path, change: str) -> None:
    first, second = watched.add(ME, ME)
    watched.measure(2.0)
    watched.monitor = LossMonitor(watched.node, tmp_path, BITS_PER_BYTE)
    admin = watched.node.admin
    assert admin is not None
    if change == "data":
        watched.initial_loss += 0.01
    elif change == "damage":
        (tmp_path / FILE_NAME).write_bytes((tmp_path / FILE_NAME).read_bytes().replace(b"\x40\x00", b"\x3f\x00"))
    elif change != "nothing":
        await admin.apply(Retract((first.id,)) if change == "retraction" else Rollback(second.id))
    watched.add(ADA)
    assert bool(watched.measure(3.0)) == (change == "nothing")
    watched.add(ADA)
    assert watched.measure(4.0)


async def test_finished_worker_measures_each_change_within_its_time_budget(watched: Watched, tmp_path: Path) -> None:
    node = watched.node
    times_s: list[float] = []
    pause: list[Notice | None] = [None]
    duration_s = 0.5

    def evaluate(theta: object) -> float:
        if theta is not THETA0:
            times_s.append(node.clock.monotonic_s())
        return 1.0

    async def check_loss(monitor: LossMonitor) -> None:
        now_s = node.clock.monotonic_s()
        with pytest.MonkeyPatch.context() as patch:  # Virtual time stands still during a call.
            before = len(times_s)
            patch.setattr(node.clock, "monotonic_s", lambda: now_s + duration_s * (len(times_s) - before))
            monitor.check(evaluate)

    worker = Worker(
        node=node,
        loop=lambda _: asyncio.sleep(0),
        folder=tmp_path,
        get_pause_reason=lambda: pause[0],
        check_loss=check_loss,
    )
    worker.rounds = LimitedRounds(0, node=node, folder=tmp_path, get_pause_reason=lambda: pause[0])
    await worker.run()
    waiting = asyncio.ensure_future(worker.wait_until_unfinished())
    await asyncio.sleep(100)
    assert len(times_s) == 1, "the model has not changed"
    for _ in range(100):
        watched.add(ADA)
        await asyncio.sleep(1)
    await asyncio.sleep(100)
    assert len(times_s) <= 2 + 100 * MAX_CHECK_TIME_FRACTION / duration_s
    assert worker.loss_monitor.losses[-1].num_updates == 100

    pause[0] = USER_PAUSE
    watched.add(ADA)
    await asyncio.sleep(100)
    assert worker.loss_monitor.losses[-1].num_updates == 100
    waiting.cancel()
