"""A node warns about its run's sealers in good time, and only with reason. The nodes run in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest import mock

import pytest
from msgspec.structs import replace

from spikemesh.notices import Code, Notice
from spikemesh.run.monitor import health, sealing
from spikemesh.run.monitor.announcer import Announcer
from spikemesh.run.monitor.collect import collect_statistics
from spikemesh.run.monitor.public_statistics import AggregatorStatistics
from spikemesh.run.monitor.sealing import SealingMonitor
from spikemesh.run.monitor.statistics import NodeStatistics, SealingStatistics, UnmetDecision
from spikemesh.swarm.codec import sign_decision
from spikemesh.swarm.crdt.moderation import AddSealer, BanKey, RemoveSealer, Retract, Rollback, decide
from spikemesh.swarm.crdt.sealing import seal
from spikemesh.swarm.events import EventBus
from spikemesh.swarm.node import Node
from spikemesh.swarm.roles import sealer
from spikemesh.swarm.roles.sealer import sign_draft
from spikemesh.swarm.sync.gossip import GossipConfig
from testbed.sealing import seal_tail
from testbed.simulator import VirtualClock, run_in_virtual_time
from testbed.simulator.fixtures import ADMIN_KEY, make_identity, make_update
from tests.run.monitor.test_announcer import make_statistics
from tests.run.restore.keeping import make_disguised_erasure
from tests.swarm.node.mesh import Mesh, each_backend

MINUTE_S = 60.0
SLOW_GOSSIP = GossipConfig(period_s=20.0)
NO_GOSSIP = GossipConfig(period_s=1e9)
"""As in a large swarm, the node never happens to choose the sealer as its partner."""


class Watcher:
    """Collects a node's statistics and alerts, as its session does."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.monitor = SealingMonitor(node)
        self.events: list[Notice] = []
        self._alerts = Announcer(Path("/nonexistent"))

    def poll(self) -> NodeStatistics:
        stats = collect_statistics(self.node)
        stats = replace(stats, sealing=self.monitor.statistics())
        self.events += self._alerts.poll(stats)
        return stats

    async def wait(self, minutes: int) -> None:
        for _ in range(2 * minutes):
            await asyncio.sleep(MINUTE_S / 2)
            self.poll()

    def list_warnings(self) -> list[Notice]:
        return [event for event in self.events if event.level != "info"]


def find_codes(stats: NodeStatistics) -> list[Code]:
    return [notice.code for notice in health.find_notices(stats)]


@asynccontextmanager
async def watch(node: Node) -> AsyncIterator[Watcher]:
    watcher = Watcher(node)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(watcher.monitor.run())
        watcher.poll()
        yield watcher
        task.cancel()


@pytest.mark.long
@each_backend
async def test_stopped_sealer_is_reported_once_and_long_before_the_budget_fills(
    mesh: Mesh, backend: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sealer, "SEAL_RECORDS", 4)
    await mesh.join(0, name="ada", gossip=SLOW_GOSSIP)
    node = await mesh.join(1, gossip=SLOW_GOSSIP)
    async with watch(node) as watcher:
        await watcher.wait(15)
        for _ in range(10):
            (record,) = await mesh.publish(1)
            await watcher.wait(1)
        assert node.ledger.manifest.body.num_updates and not watcher.list_warnings()

        node.ledger.budget_bytes = node.ledger.max_delta_bytes + 40 * record.body.delta_bytes
        await mesh.stop(0)
        warned_s = None
        while not node.ledger.is_full:
            await mesh.publish(1)
            await watcher.wait(1)
            if warned_s is None and watcher.list_warnings():
                warned_s = mesh.clock.monotonic_s()
        (warning,) = watcher.list_warnings()
        assert warning.code == (Code.NO_SEALER_REACHABLE if backend == "gossip" else Code.SEAL_OVERDUE)
        left_s = mesh.clock.monotonic_s() - warned_s
        assert left_s > 20 * MINUTE_S
        assert warning.fields["budget_left_s"] == pytest.approx(left_s, rel=0.25)
        (contact,) = watcher.poll().sealing.contacts
        assert (contact.name, contact.is_reachable) == (("ada", False) if backend == "gossip" else ("", None))

        await mesh.join(0, gossip=SLOW_GOSSIP)
        await watcher.wait(3)
        assert health.find_missing_seal(watcher.poll()) is None


async def test_sealer_is_greeted_only_after_minutes_without_a_seal(mesh: Mesh) -> None:
    founder = await mesh.join(0, gossip=NO_GOSSIP)
    middle = await mesh.join(1, gossip=NO_GOSSIP)
    node = await mesh.start(2, middle, gossip=NO_GOSSIP)
    mesh.nodes[2] = node
    assert node.peers.get(founder.id) is not None, "the address comes in the welcome"
    async with watch(node) as watcher:
        with mock.patch.object(node.gossip, "greet", wraps=node.gossip.greet) as greet:
            for seq in range(1, 9):  # The seals arrive without any message from the sealer.
                record, delta = make_update(1, seq)
                node.ledger.insert([record], {record.body.delta_hash: delta})
                await watcher.wait(2)
                seal_tail(node.ledger, make_identity(0))
            assert not greet.called
            await watcher.wait(30)
        assert 5 <= greet.call_count <= 10
        assert not watcher.list_warnings()


async def test_member_is_told_when_it_is_named_and_removed(mesh: Mesh) -> None:
    founder = await mesh.join(0)
    alone = Watcher(founder).poll()
    assert not find_codes(alone)
    node = await mesh.join(1)
    watcher = Watcher(node)
    stats = watcher.poll()
    founder_stats = Watcher(founder).poll()
    assert not find_codes(stats) and not find_codes(founder_stats), "a short run needs no second sealer"
    assert not find_codes(replace(stats, stored_bytes=health.LONG_RUN_BYTES)), "only the admin can name one"
    assert find_codes(replace(founder_stats, stored_bytes=health.LONG_RUN_BYTES)) == [Code.ONLY_ONE_SEALER]
    assert health.diagnose(stats, Path(), is_running=True, now_s=stats.time_s).code == Code.FOLLOWING
    orphaned = replace(stats, sealing=replace(stats.sealing, contacts=()))
    assert find_codes(orphaned) == [Code.NO_SEALER]

    await mesh.decide(AddSealer(node.id))
    await mesh.settle()
    assert not find_codes(watcher.poll())
    assert not find_codes(replace(Watcher(founder).poll(), stored_bytes=health.LONG_RUN_BYTES))
    await mesh.decide(RemoveSealer(node.id))
    await mesh.settle()
    watcher.poll()
    assert [event.code for event in watcher.list_warnings()] == [Code.SEALER_ROLE_GAINED, Code.SEALER_ROLE_LOST]


def test_node_that_was_named_while_offline_is_told() -> None:
    stats = make_statistics(role="aggregator", is_public=True, aggregator=AggregatorStatistics())
    (event,) = Announcer(Path("/nonexistent"), make_statistics(role="member")).poll(stats)
    assert event.code == Code.SEALER_ROLE_GAINED and "--eval-data" in event.hint
    assert not list(Announcer(Path("/nonexistent")).poll(stats))


async def test_reset_without_a_manifest_is_reported_late_and_checked_once(mesh: Mesh) -> None:
    node = await mesh.join(0, gossip=NO_GOSSIP)
    (record,) = await mesh.publish(0)
    async with watch(node) as watcher:
        await watcher.wait(10)
        draft = decide(node.ledger.records, Retract((record.id,)))
        node.ledger.add_decisions([sign_decision(draft.decision.body, mesh.genesis, ADMIN_KEY.private_key)])
        with mock.patch.object(sealing, "find_unmet_decisions", wraps=sealing.find_unmet_decisions) as find:
            await watcher.wait(4)
            assert not watcher.list_warnings()
            await watcher.wait(10)
        (warning,) = watcher.list_warnings()
        assert (warning.code, warning.fields["kind"]) == (Code.RESET_PENDING, "retraction")
        assert find.call_count == 1


async def test_seal_that_raced_with_a_ban_is_reported_until_the_admin_retracts(mesh: Mesh) -> None:
    founder = await mesh.join(0)
    member = await mesh.join(1)
    admin = await mesh.join(2, is_connected=False, has_admin_key=True)
    await mesh.decide(BanKey(member.id), 2)
    (record,) = await mesh.publish(1)
    await mesh.wait_until_equal(founder, member)
    await founder.sealer.seal()
    await mesh.connect(2)
    await mesh.settle(1)
    watcher = Watcher(admin)
    await watcher.wait(1)
    (warning,) = watcher.list_warnings()
    assert warning.code == Code.SEALED_AFTER_BAN
    assert (warning.fields["key"], warning.fields["update"]) == (member.id.hex(), record.id.hex())
    await mesh.decide(Retract((record.id,)))
    await mesh.settle(0)
    assert not health.list_findings(watcher.poll())


async def test_wrong_sum_names_its_signer(mesh: Mesh) -> None:
    node = await mesh.join(1)
    await mesh.publish(1)
    ledger = node.ledger
    forger = make_identity(0)
    draft = seal(ledger.records, forger.id)
    assert ledger.adopt(sign_draft(ledger, draft, ledger.manifest.body.chunks, forger))  # The sum is still zero.
    watcher = Watcher(node)
    await watcher.wait(1)
    (warning,) = watcher.list_warnings()
    assert (warning.code, warning.level, warning.fields["key"]) == (Code.WRONG_SUM, "error", forger.id.hex())


@pytest.mark.parametrize("has_started", [True, False], ids=["online", "starting"])
async def test_admin_who_is_online_is_warned_of_a_sum_that_a_withheld_delta_hides(
    mesh: Mesh, has_started: bool
) -> None:
    admin = await mesh.join(0)
    forger = make_identity(1)
    await mesh.decide(AddSealer(forger.id))
    await mesh.publish(0)
    watcher = Watcher(admin)
    if not has_started:
        admin.context.has_started.clear()
    await admin.admission.change(admin.ledger.adopt, make_disguised_erasure(admin.ledger, forger))
    await watcher.wait(1)
    warnings = [(warning.code, warning.fields["key"]) for warning in watcher.list_warnings()]
    assert warnings == ([(Code.SUM_UNCHECKED, forger.id.hex())] if has_started else [])


@pytest.mark.parametrize("command", ["rollback", "later point", "earlier point"])
async def test_only_a_return_to_before_an_unchecked_sum_ends_its_report(mesh: Mesh, command: str) -> None:
    admin = await mesh.join(0)
    forger = make_identity(1)
    await mesh.decide(AddSealer(forger.id))
    await mesh.publish(0)
    watcher = Watcher(admin)
    earlier = admin.ledger.replica
    await admin.admission.change(admin.ledger.adopt, make_disguised_erasure(admin.ledger, forger))
    later = admin.ledger.replica
    (record,) = await mesh.publish(0)
    if command == "rollback":
        await mesh.decide(Rollback(record.id))
    else:
        await admin.admin.apply(None, earlier if command == "earlier point" else later)
    assert watcher.poll().sealing.unchecked_sum_signer == ("" if command == "earlier point" else forger.id.hex())


def test_simultaneous_findings_all_reach_the_log_with_their_hints() -> None:
    commands = {
        UnmetDecision(finding="reset_pending", kind="rollback"): "admin sync",
        UnmetDecision(finding="removal_lost", kind="retraction", update="ab"): "admin retract",
        UnmetDecision(finding="removal_lost", kind="restore", update="ef"): "admin rollback",
        UnmetDecision(finding="sealer_not_removed", key="cd"): "--remove",
        UnmetDecision(finding="sealed_after_ban", key="cd", update="ab"): "admin retract",
    }
    stats = make_statistics(sealing=SealingStatistics(findings=tuple(commands), reset_pending_s=1e6))
    logged: list[Notice] = []

    async def scenario() -> None:
        events = EventBus(VirtualClock(), logged.append)
        for event in Announcer(Path("/nonexistent")).poll(stats):
            events.emit(event)

    run_in_virtual_time(scenario())
    for event, command in zip(logged, commands.values(), strict=True):
        assert command in event.hint
