"""Most of these failures are ones that users of other volunteer training systems have reported.

Each scenario ends with `Swarm.settle`, which checks that all online nodes have converged and have lost no update.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from spikemesh.swarm.crdt import SyncMessage, make_push
from spikemesh.swarm.sync.gossip import GossipConfig
from spikemesh.swarm.sync.rpc import call_peer
from testbed.hang import HANG_S
from testbed.simulator import NetworkConditions, Swarm, run_in_virtual_time
from tests.thorough import IS_THOROUGH

ROOT = Path(__file__).parents[3]
HOUR_S = 3600.0
MANY_NODES = 60 if IS_THOROUGH else 32
CHAOS_NODES = 1000 if IS_THOROUGH else 200


@pytest.fixture(params=[1, pytest.param(2, marks=pytest.mark.long)])
def swarm(request: pytest.FixtureRequest) -> Iterator[Swarm]:
    swarm = Swarm(seed=request.param)
    yield swarm
    assert swarm.history.acknowledged


@pytest.fixture
def num_nodes(swarm: Swarm) -> int:
    """The size of a large swarm. It is larger for the seed of the long tests."""
    return 16 if swarm.seed == 1 else MANY_NODES


async def restart_all(swarm: Swarm, indices: list[int]) -> None:
    await asyncio.gather(*map(swarm.start, indices))


async def test_only_peer_leaves(swarm: Swarm) -> None:
    """One of two nodes leaves. The remaining node must keep publishing without delay."""
    await swarm.start_all(2)
    await swarm.settle()
    await swarm.crash(1)
    for _ in range(5):
        start_s = swarm.clock.monotonic_s()
        await swarm.publish(0)
        assert swarm.clock.monotonic_s() == start_s, "publishing was delayed on a node without peers"
        await swarm.clock.sleep(30.0)
    await swarm.start(1)
    await swarm.settle()


@pytest.mark.long
async def test_all_peers_leave_during_join(swarm: Swarm) -> None:
    """All peers crash while a new node is joining. The join must still finish."""
    existing = [*range(5)]
    longest_s = 0.0
    await swarm.start_all(len(existing))
    for _ in range(3):
        await asyncio.gather(*map(swarm.publish, existing))
    await swarm.settle()
    for attempt in range(8):
        joiner = 6 + attempt
        start_s = swarm.clock.monotonic_s()
        joining = asyncio.ensure_future(swarm.start(joiner, *existing))
        await swarm.clock.sleep(0.05 + 0.15 * attempt)
        for index in existing:
            await swarm.crash(index)
        await joining
        longest_s = max(longest_s, swarm.clock.monotonic_s() - start_s)
        await swarm.publish(joiner)
        await restart_all(swarm, existing)
    assert longest_s <= 120.0, f"joining took {longest_s:.0f} s after all peers had left"
    await swarm.settle()


@pytest.mark.long
async def test_flapping_peer(swarm: Swarm) -> None:
    """One peer crashes and restarts every second or two. The other nodes must not slow down."""
    await swarm.start_all(8)
    await swarm.settle()
    stable = [*range(7)]
    flapping = 7
    longest_s = 0.0
    for turn in range(20):
        await swarm.crash(flapping)
        await swarm.publish(stable[turn % len(stable)])
        longest_s = max(longest_s, await swarm.wait_until_equal(stable, within_s=60.0))
        await swarm.start(flapping, 0)
        await swarm.publish(flapping)
        await swarm.clock.sleep(swarm.rng.uniform(0.0, 1.5))
    assert longest_s <= 5 * swarm.gossip.period_s, f"a flapping peer delayed the others for {longest_s:.1f} s"
    await swarm.settle()


async def test_join_storm(swarm: Swarm, num_nodes: int) -> None:
    """All nodes join at the same time through a single peer."""
    await swarm.start(0)
    for _ in range(20):
        await swarm.publish(0)
    await asyncio.gather(*(swarm.start(index, 0) for index in range(1, num_nodes)))
    await asyncio.gather(*(swarm.publish(index) for index in range(0, num_nodes, 10)))
    await swarm.settle()


@pytest.mark.long
async def test_week_offline(swarm: Swarm) -> None:
    """One node goes offline for a week with an unsent update, while the others keep training."""
    swarm.gossip = GossipConfig(period_s=1800.0)
    await swarm.start_all(5)
    await swarm.settle(within_s=20 * HOUR_S)
    offline_node = 4
    others = [*range(4)]
    swarm.links.muted.update(swarm.ids([offline_node]))
    await swarm.publish(offline_node)
    await swarm.crash(offline_node)
    swarm.links.heal()
    for _ in range(7 * 24 // 2):
        await swarm.clock.sleep(2 * HOUR_S)
        await swarm.publish(swarm.rng.choice(others))
    await swarm.start(offline_node)
    await swarm.settle(within_s=2 * HOUR_S)


async def test_duplicate_flood(swarm: Swarm) -> None:
    """Every message arrives twice, and one peer resends its records 1,000 times. No record may be applied twice."""
    swarm.links.conditions = NetworkConditions(duplication=1.0)
    await swarm.start_all(10)
    await swarm.publish(0)
    replica = swarm.node(0).ledger.replica
    duplicate = make_push(replica, replica.records)
    await swarm.settle()
    fetched = [swarm.node(index).admission.num_deltas_fetched for index in range(10)]
    transport = swarm.node(0).transport
    for _ in range(100):
        await asyncio.gather(
            *(call_peer(transport, peer, duplicate, SyncMessage) for peer in swarm.node(0).peers.addresses())
        )
    for index in range(10):
        num_refetched = swarm.node(index).admission.num_deltas_fetched - fetched[index]
        assert num_refetched == 0, f"node {index} downloaded {num_refetched} deltas that it already had"
    await swarm.settle()


async def test_slow_blob_owner_dies(swarm: Swarm) -> None:
    """A slow node crashes while others download its deltas. No node may be blocked, and no delta may be lost."""
    await swarm.start_all(10)
    await swarm.settle()
    owner = 0
    others = [*range(1, 10)]
    swarm.links.extra_delay_s[swarm.ids([owner])[0]] = 4.0
    for _ in range(8):
        await swarm.publish(owner)
    await swarm.clock.sleep(6.0)
    record = await swarm.publish(1)
    spread_s = await swarm.wait_until(
        lambda: swarm.count_holders(record) >= len(others),
        within_s=60.0,
        description="record delivery despite a slow peer",
    )
    assert spread_s <= 5 * swarm.gossip.period_s, f"a slow peer delayed other records for {spread_s:.1f} s"
    await swarm.crash(owner)
    await swarm.publish(2)
    await swarm.wait_until_equal(others)
    swarm.links.heal()
    await swarm.start(owner, 1)
    await swarm.settle()


async def test_one_way_links(swarm: Swarm) -> None:
    """A third of the nodes can receive but cannot send. The other nodes must not be blocked."""
    await swarm.start_all(12)
    await swarm.settle()
    muted = [*range(4)]
    healthy = [*range(4, 12)]
    swarm.links.muted.update(swarm.ids(muted))
    for _ in range(5):
        await asyncio.gather(swarm.publish(muted[0]), swarm.publish(healthy[0]))
        await swarm.clock.sleep(5 * swarm.gossip.period_s)
    await swarm.wait_until_equal(healthy)
    swarm.links.heal()
    await swarm.settle()


async def play_chaos(num_nodes: int, seed: int) -> Swarm:
    """Messages are lost (30%), duplicated (30%) and reordered, the network splits twice, and 10% of nodes crash."""
    conditions = NetworkConditions(loss=0.3, duplication=0.3, delay_s=(0.01, 0.4))
    async with Swarm(seed=seed, conditions=conditions, gossip=GossipConfig(period_s=5.0)) as swarm:
        all_nodes = [*range(num_nodes)]
        period_s = swarm.gossip.period_s
        starting = [asyncio.ensure_future(swarm.start_all(num_nodes, num_publishers=0))]
        await swarm.clock.sleep(2 * period_s)
        for num_sides in (2, 3):
            swarm.rng.shuffle(all_nodes)
            swarm.links.partition(*(swarm.ids(all_nodes[side::num_sides]) for side in range(num_sides)))
            victims = swarm.rng.sample(all_nodes, num_nodes // 20)
            await asyncio.gather(*map(swarm.crash, victims))
            await asyncio.gather(*map(swarm.publish, swarm.rng.sample(swarm.online, max(3, num_nodes // 200))))
            await swarm.clock.sleep(3 * period_s)
            starting.append(asyncio.ensure_future(restart_all(swarm, victims)))
            swarm.links.heal()
            await swarm.clock.sleep(period_s)
        await swarm.settle()
        await asyncio.gather(*starting)
    return swarm


@pytest.mark.long
async def test_a_large_swarm_converges_under_chaos() -> None:
    swarm = await play_chaos(CHAOS_NODES, seed=1)
    assert swarm.history.counts["crash"] == CHAOS_NODES // 10
    assert swarm.links.num_lost > 0.3 * swarm.history.counts["request"]
    assert len(swarm.history.acknowledged) == 2 * max(3, CHAOS_NODES // 200)


def trace_chaos(seed: int) -> str:
    return run_in_virtual_time(play_chaos(40, seed)).history.trace


@pytest.mark.long
def test_trace_depends_on_the_seed_and_not_on_the_process() -> None:
    command = [sys.executable, "-c", "from tests.swarm.sim.test_scenarios import trace_chaos; print(trace_chaos(3))"]
    environment = os.environ | {"PYTHONHASHSEED": "random"}
    output = subprocess.check_output(command, cwd=ROOT, env=environment, text=True, timeout=HANG_S)
    assert output.strip() == trace_chaos(3) != trace_chaos(4)
