"""A guest's training loop ends its rounds when its aggregator says so, whatever happens to either of them."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest
from msgspec.structs import replace

from spikemesh.diloco.hook import StepHook
from spikemesh.diloco.round_length import MAX_LAG
from spikemesh.diloco.rounds.worker import Worker
from spikemesh.errors import advise_upgrade
from spikemesh.notices import Code, Notice
from spikemesh.public.aggregator.schedule import MIN_UPLOAD_MARGIN_SHARE
from spikemesh.public.limits import MIN_UPDATES_PER_BUDGET
from spikemesh.run.monitor.collect import collect_statistics
from spikemesh.run.monitor.health import diagnose, find_notices
from spikemesh.run.monitor.sealing import SealingMonitor
from spikemesh.swarm.crdt import Genesis, Settings
from spikemesh.swarm.crdt.moderation import AddSealer, Rollback, Steer
from spikemesh.swarm.node import Node
from testbed.simulator import VirtualClock
from testbed.simulator.cluster import ROUND_TOKENS, USER_PAUSE, ToyTrainer, make_virtual_volunteer
from testbed.simulator.fixtures import STEP_TOKENS
from testbed.simulator.guests import (
    PUBLIC_GENESIS,
    QuadraticModel,
    get_aggregator,
    get_guest,
    make_policy,
)
from tests.public.aggregator.test_aggregator import GUEST, add_second_aggregator, find_codes, list_aggregates
from tests.swarm.node.mesh import Mesh

ROUND_S = 16.0


def make_genesis(max_steps: int = 1000) -> Genesis:
    """Return a run in which a guest's update may hold this many steps."""
    budget_tokens = MIN_UPDATES_PER_BUDGET * max_steps * STEP_TOKENS
    return replace(PUBLIC_GENESIS, round_s=ROUND_S, budget_tokens=budget_tokens, round_tokens=ROUND_TOKENS)


pytestmark = pytest.mark.genesis(make_genesis())


class Guest:
    """A node whose loop trains with the real step hook."""

    def __init__(self, node: Node, number: int, model: QuadraticModel, folder: Path, step_s: float = 1.0) -> None:
        self.node = node
        self.trainer = ToyTrainer(number, model)
        self.pause: Notice | None = None
        self.worker = make_virtual_volunteer(
            node, self.trainer, folder / str(number), step_s=step_s, get_pause_reason=lambda: self.pause
        )
        self.training = asyncio.ensure_future(self.worker.run())

    async def stop(self) -> None:
        self.training.cancel()
        await asyncio.wait([self.training])

    @property
    def num_credited_steps(self) -> int:
        return self.node.ledger.records.count_credit(self.node.id).num_tokens // STEP_TOKENS

    @property
    def num_lost_steps(self) -> int:
        """The steps that neither count nor belong to the current round. Read it just after an aggregate has arrived."""
        return self.trainer.step - self.trainer.learner.round_steps - self.num_credited_steps

    async def wait_for_credit(self, mesh: Mesh, num_rounds: float = 2.0) -> None:
        before = self.num_credited_steps
        await mesh.wait_until(lambda: self.num_credited_steps > before, timeout_s=num_rounds * ROUND_S)


async def start_guest(
    mesh: Mesh, model: QuadraticModel, folder: Path, number: int = GUEST, step_s: float = 1.0
) -> Guest:
    return Guest(await mesh.join(number, invite=None), number, model, folder, step_s)


class JumpingClock(VirtualClock):
    """Its time of day is random, and its monotonic clocks have another origin than those of other nodes."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self._origin_s = 2**10 * self._rng.randrange(1000)

    def time_s(self) -> float:
        return self._rng.uniform(0, 4e9)

    def monotonic_s(self) -> float:
        return self._origin_s + super().monotonic_s()

    boottime_s = monotonic_s


@pytest.mark.parametrize("has_wrong_clocks", [False, True])
async def test_each_aggregate_has_one_update_of_every_guest_with_all_its_steps(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, has_wrong_clocks: bool
) -> None:
    async def join(number: int, **options: object) -> Node:
        return await mesh.join(number, clock=JumpingClock(number) if has_wrong_clocks else None, **options)

    founder = await join(0, screening=model.screening)
    steps_s = {10: 0.8, 11: 1.5, 12: 3.0}
    guests = [Guest(await join(n, invite=None), n, model, tmp_path, step_s) for n, step_s in steps_s.items()]
    await mesh.clock.sleep(10 * ROUND_S + 1)

    assert [len(aggregate.counts) for aggregate in list_aggregates(founder)] == [len(guests)] * 10
    for guest, step_s in zip(guests, steps_s.values(), strict=True):
        assert guest.trainer.step >= 10 * ROUND_S / step_s - 1 and guest.num_lost_steps == 0
        assert len(guest.trainer.rebased_on) >= 10, "each aggregate is taken in at once"
        # An update is handed over a little before its aggregate, and the guest takes that in after a whole step.
        max_delay = MIN_UPLOAD_MARGIN_SHARE + 3 * step_s / ROUND_S
        assert MIN_UPLOAD_MARGIN_SHARE <= get_guest(guest.node).outbox.newest.body.delay <= max_delay
    tokens_per_s = sum(STEP_TOKENS / step_s for step_s in steps_s.values())
    remaining_tokens = founder.ledger.records.budget_tokens - founder.ledger.records.num_tokens
    assert guests[0].worker.statistics().eta_s == pytest.approx(remaining_tokens / tokens_per_s, rel=0.2)


async def test_slow_paused_and_absent_guests_never_delay_an_aggregate(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    founder = await mesh.join(0, screening=model.screening)
    fast = await start_guest(mesh, model, tmp_path, 10, step_s=4.0)
    slow = await start_guest(mesh, model, tmp_path, 11, step_s=1.3 * ROUND_S)
    paused = await start_guest(mesh, model, tmp_path, 12, step_s=4.0)
    absent = await start_guest(mesh, model, tmp_path, 13)
    await mesh.clock.sleep(ROUND_S / 3)
    paused.pause = USER_PAUSE
    await absent.stop()
    await mesh.stop(13)
    await mesh.clock.sleep(8 * ROUND_S)

    aggregates = list_aggregates(founder)
    assert [aggregate.time_s for aggregate in aggregates] == [ROUND_S * number for number in range(1, 9)]
    assert all(fast.node.id in aggregate.counts for aggregate in aggregates)
    assert slow.num_credited_steps >= 4 and paused.num_credited_steps == 0
    assert paused.node.id not in get_aggregator(founder).queue.slots.holders
    paused.pause = None
    await paused.wait_for_credit(mesh)
    assert paused.num_lost_steps == 0


@pytest.mark.parametrize("phase", [0.05, 0.5, 0.78, 0.95])
async def test_killed_aggregator_costs_at_most_two_rounds(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, phase: float
) -> None:
    """It dies just after an aggregate, in mid-round, between the last check-in and the delivery, or with the update."""
    await mesh.join(0, screening=model.screening)
    await mesh.clock.sleep(0.4 * ROUND_S)
    second = await add_second_aggregator(mesh, model)
    guest = await start_guest(mesh, model, tmp_path)
    await mesh.clock.sleep((4 + phase) * ROUND_S - mesh.clock.monotonic_s())
    await mesh.stop(0)
    for _ in range(3):
        await guest.wait_for_credit(mesh, num_rounds=4)
    assert list_aggregates(second)[-1].signer == second.id
    assert guest.trainer.step >= mesh.clock.monotonic_s() - ROUND_S, "it has never waited"
    assert guest.num_lost_steps <= 2 * ROUND_S + 1


async def test_guest_says_how_to_upgrade_if_its_aggregator_has_another_protocol_although_guests_answer(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    aggregator = await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path)
    await start_guest(mesh, model, tmp_path, GUEST + 1)
    await guest.wait_for_credit(mesh, num_rounds=4)
    aggregator.transport.protocol = "later"
    await mesh.clock.sleep(10 * ROUND_S)

    stats = replace(
        collect_statistics(guest.node),
        worker=guest.worker.statistics(),
        sealing=SealingMonitor(guest.node).statistics(),
    )
    health = diagnose(stats, tmp_path, is_running=True, now_s=stats.time_s)
    assert stats.num_peers == 1 and health.code == Code.PAUSED_FOR_AGGREGATOR
    (event,) = mesh.find_events(GUEST, Code.OTHER_VERSION)
    assert health.hint == find_notices(stats)[0].hint == event.hint == advise_upgrade(may_be_earlier=True)
    assert not mesh.find_events(0, Code.OTHER_VERSION), "the aggregator's version is the run's"

    aggregator.transport.protocol = guest.node.transport.protocol
    await guest.wait_for_credit(mesh, num_rounds=4)
    assert not guest.node.peers.get(aggregator.id).has_other_protocol


async def test_guest_pauses_and_loses_no_work_while_the_only_aggregator_is_away_for_ten_rounds(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path)
    await mesh.clock.sleep(3.5 * ROUND_S)
    await mesh.stop(0)
    await mesh.clock.sleep(10 * ROUND_S)
    assert guest.trainer.step <= (3.5 + 2.25) * ROUND_S
    stats = replace(collect_statistics(guest.node), worker=guest.worker.statistics())
    health = diagnose(stats, tmp_path, is_running=True, now_s=stats.time_s)
    assert (health.code, health.fields) == (Code.PAUSED_FOR_AGGREGATOR, {"obstacle": "unreachable"})
    assert [notice.text for notice in find_notices(stats)] == ["no peer is reachable"]

    await mesh.join(0, screening=model.screening)
    for _ in range(2):
        await guest.wait_for_credit(mesh)
    assert guest.num_lost_steps == 0
    assert guest.worker.statistics().state == "training" and not find_codes(guest.node)


@pytest.mark.genesis(make_genesis(5))
async def test_guest_at_its_limit_waits_in_silence_and_follows_a_raised_budget(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path)
    for _ in range(round(4.5 * ROUND_S)):
        await mesh.clock.sleep(1)
        assert guest.worker.statistics().state == "training"
    assert [aggregate.num_tokens for aggregate in list_aggregates(founder)] == [5 * STEP_TOKENS] * 4
    await mesh.decide(Steer(Settings(budget_tokens=make_genesis(8).budget_tokens)))
    await guest.wait_for_credit(mesh)
    assert list_aggregates(founder)[-1].num_tokens == 8 * STEP_TOKENS and guest.num_lost_steps == 0


@pytest.mark.genesis(make_genesis(5))
async def test_guest_without_a_slot_pauses_until_it_has_one(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await mesh.join(0, screening=model.screening)
    with monkeypatch.context() as patch:
        patch.setattr("spikemesh.public.aggregator.slots.MAX_NEW_KEYS", 0)
        guest = await start_guest(mesh, model, tmp_path)
        await mesh.clock.sleep(2.5 * ROUND_S)
        assert guest.worker.statistics().pause_reason.fields == {"obstacle": "full"}
        assert not guest.trainer.updates and guest.trainer.step <= 1
    await guest.wait_for_credit(mesh)
    assert guest.worker.statistics().pause_reason is None


@pytest.mark.parametrize("genesis", [make_genesis(5), make_genesis()], ids=["waiting", "training"])
async def test_stopped_guest_continues_its_unfinished_round(mesh: Mesh, model: QuadraticModel, tmp_path: Path) -> None:
    await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path)
    await mesh.clock.sleep(2.5 * ROUND_S)
    await guest.stop()
    await mesh.stop(GUEST)
    resumed = await start_guest(mesh, model, tmp_path)
    resumed.trainer.updates = guest.trainer.updates
    await resumed.wait_for_credit(mesh)
    assert resumed.num_credited_steps >= guest.trainer.step and resumed.num_lost_steps == 0
    assert get_guest(resumed.node).outbox.newest.body.seq == 3


async def test_guest_from_an_old_backup_gets_credit_as_soon_as_it_has_caught_up(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path)
    await mesh.clock.sleep(24 * ROUND_S)
    await guest.stop()
    await mesh.stop(GUEST)

    del mesh.disks[f"node-{GUEST}"]
    mesh.split(GUEST)  # Its training starts before it knows which numbers it has used.
    guest = Guest(await mesh.join(GUEST, invite=None), GUEST + 1, model, tmp_path)  # It trains on other text.
    await mesh.clock.sleep(ROUND_S)
    mesh.split()
    await mesh.wait_until_equal(*mesh.nodes.values())
    await guest.wait_for_credit(mesh, num_rounds=3)


@pytest.mark.parametrize("genesis", [make_genesis(5), make_genesis()], ids=["waiting", "training"])
async def test_guest_starts_again_after_a_rollback(mesh: Mesh, model: QuadraticModel, tmp_path: Path) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path)
    await mesh.clock.sleep(3.5 * ROUND_S)
    await mesh.decide(Rollback(next(iter(founder.ledger.records)).id))
    await mesh.wait_until(lambda: guest.trainer.num_resets == 1, timeout_s=3)
    await guest.wait_for_credit(mesh)
    assert get_guest(guest.node).account.report().unused.keys() == {"removed", "rolled back"}


async def test_guest_that_becomes_a_member_publishes_its_long_round(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path)
    await mesh.clock.sleep(1.5 * ROUND_S)
    assert guest.trainer.learner.round_tokens > ROUND_TOKENS
    await mesh.decide(AddSealer(guest.node.id))
    await mesh.clock.sleep(ROUND_S)
    own = [record.body for record in founder.ledger.records if record.body.signer == guest.node.id]
    assert own[0].seq == 2 and len(own) > 3 and {update.num_tokens for update in own} == {ROUND_TOKENS}


async def test_fast_card_trains_on_while_it_publishes_and_is_ready_in_time(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    """Publishing takes far more steps than a member's round has, and longer than the upload margin."""
    step_s = 0.1
    publishing_s = 0.9 * MAX_LAG * ROUND_S
    founder = await mesh.join(0, screening=model.screening)
    node = await mesh.join(GUEST, invite=None)
    trainer = ToyTrainer(GUEST, model)
    add = get_guest(node).deliver

    async def add_slowly(*update: object) -> None:
        await asyncio.sleep(publishing_s)
        await add(*update)

    async def run_loop(worker: Worker) -> None:
        hook = StepHook(trainer.learner, worker, asyncio.ensure_future)
        hook.start()
        while mesh.clock.monotonic_s() < 6.1 * ROUND_S:
            assert not (hook.is_publishing and hook.is_too_far_ahead)
            hook.start_step()
            await asyncio.sleep(step_s)
            hook.after_step(trainer.train_step(hook.progress))

    get_guest(node).deliver = add_slowly
    await Worker(node=node, loop=run_loop, folder=tmp_path, policy=make_policy(node)).run()
    assert len(list_aggregates(founder)) == 5, "only the first update is late, because its publishing was not timed yet"
