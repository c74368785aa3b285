"""Sybil identities that occupy permits without delivering anything do not delay contributors."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from spikemesh.swarm.identity import Identity
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.gossip import GossipConfig
from spikemesh.swarm.transport import FairSemaphore
from testbed.simulator.cluster import Cluster, run_in_cluster
from testbed.simulator.fixtures import INVITE, RUN_ID, make_identity, make_update
from testbed.simulator.memory_transport import MemoryTransport
from tests.swarm.hostile.attackers import Attacker, in_background
from tests.swarm.hostile.attacks import ATTACKER, delay_replies, forge_update, push_records

NUM_SYBILS = 40


def measure_delivery_s(prepare: Callable[[Node], None], num_announced: int, invite: Identity | None) -> float:
    """Return the virtual time for two contributors to exchange ten updates each, among many Sybils."""
    spent_s = 0.0

    async def scenario(cluster: Cluster) -> None:
        nonlocal spent_s
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        for number, node in enumerate((first, second), 1):
            await node.publish(*make_update(number, 1))
        await cluster.wait_until_equal(first, second)
        others = [
            await cluster.start(ATTACKER + n, first, second, invite=invite, prepare=prepare) for n in range(NUM_SYBILS)
        ]
        announced = [
            asyncio.ensure_future(push_records(other, node, forge_update(b"never sent %d" % n, 1, signer=ATTACKER + n)))
            for n, other in enumerate(others[:num_announced])
            for node in (first, second)
        ]
        await cluster.clock.sleep(1)
        start_s = cluster.clock.monotonic_s()
        for seq in range(2, 12):
            for number, node in enumerate((first, second), 1):
                await node.publish(*make_update(number, seq))
            await cluster.wait_until_equal(first, second)
        spent_s = cluster.clock.monotonic_s() - start_s
        for task in announced:
            task.cancel()

    run_in_cluster(None, scenario)
    return spent_s


@pytest.mark.long
@pytest.mark.parametrize("invite", [None, INVITE], ids=["followers", "members that have not published"])
def test_withheld_deltas_do_not_delay_contributors(invite: Identity | None) -> None:
    """Each Sybil announces a valid update to both nodes, and ignores requests for its delta."""
    baseline_s = measure_delivery_s(lambda node: None, 0, invite)
    assert measure_delivery_s(delay_replies(3600), NUM_SYBILS, invite) <= 3 * baseline_s


async def test_sybils_do_not_absorb_pushes_between_contributors(cluster: Cluster) -> None:
    """Four contributors are connected to forty Sybils that respond but forward nothing."""
    first = await cluster.start(1)
    honest = [first, *[await cluster.start(number, first) for number in (2, 3, 4)]]
    for number, node in enumerate(honest, 1):
        await node.publish(*make_update(number, 1))
    await cluster.wait_until_equal(*honest)
    spent_s = 0.0
    numbers = range(ATTACKER, ATTACKER + NUM_SYBILS)
    keys = [Attacker(n, RUN_ID, None, MemoryTransport(cluster.network, id=make_identity(n).id)) for n in numbers]
    async with in_background(
        *(key.run(*(key.hold_connection(node.transport.address) for node in honest)) for key in keys)
    ):
        await cluster.clock.sleep(1)
        for seq in range(2, 7):
            for number, node in enumerate(honest, 1):
                await node.publish(*make_update(number, seq))
            spent_s += await cluster.wait_until_equal(*honest)
    assert spent_s <= 5 * GossipConfig().period_s


@pytest.mark.parametrize("counts", [True, False])
def test_each_class_of_peers_has_a_third_of_the_permits_reserved(counts: bool) -> None:
    permits = FairSemaphore(9)
    while permits.is_available(has_priority=counts):
        permits.acquire_nowait(has_priority=counts)
    for _ in range(3):
        assert permits.is_available(has_priority=not counts)
        permits.acquire_nowait(has_priority=not counts)
    assert not permits.is_available(has_priority=not counts)


async def test_freed_permit_skips_canceled_waiters() -> None:
    permits = FairSemaphore(3)
    order = list[int]()
    blocked = asyncio.Event()

    async def hold(number: int) -> None:
        async with permits.hold(has_priority=False):
            order.append(number)
            await blocked.wait()

    tasks = [asyncio.ensure_future(hold(number)) for number in range(5)]
    await asyncio.sleep(0)
    assert order == [0, 1]
    tasks[2].cancel()
    blocked.set()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert order == [0, 1, 3, 4]
    for _ in range(2):
        assert permits.is_available(has_priority=False)
        permits.acquire_nowait(has_priority=False)
