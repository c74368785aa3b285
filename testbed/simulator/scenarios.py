"""Failure scenarios for the simulator.

In volunteer training, peers (*nodes*) can join, leave or fail at any time. Most scenarios reproduce one problem that
users of other volunteer training systems have reported. The `chaos` scenario combines many faults.

Each scenario has a *script*, an async function that controls a `Swarm` of simulated nodes. The script raises
`InvariantViolation` if the nodes misbehave. Every script ends with `Swarm.settle`, which checks that all online nodes
have converged to the same state.

Nodes do not really train. `Swarm.publish` makes a node publish a *update*, which is a small signed *record* that
refers to a random weight update (a *delta*). Peers receive the record first and then download its delta.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from spikemesh.swarm.crdt import SyncMessage, make_push
from spikemesh.swarm.sync.gossip import GossipConfig
from spikemesh.swarm.sync.rpc import call_peer
from testbed.simulator.history import InvariantViolation
from testbed.simulator.links import NetworkConditions
from testbed.simulator.swarm import Swarm

Script = Callable[[Swarm, int], Awaitable[None]]

HOUR_S = 3600.0


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """A script and its settings.

    `num_nodes` is the default number of nodes. `gossip` sets how often nodes exchange records with their peers.
    """

    script: Script
    num_nodes: int
    conditions: NetworkConditions = field(default_factory=NetworkConditions)
    gossip: GossipConfig = field(default_factory=GossipConfig)


SCENARIOS: dict[str, Scenario] = {}


def scenario(
    *,
    num_nodes: int,
    conditions: NetworkConditions | None = None,
    gossip: GossipConfig | None = None,
) -> Callable[[Script], Script]:
    """Register a script in `SCENARIOS` under its function name."""

    def register(script: Script) -> Script:
        name = script.__name__.replace("_", "-")
        SCENARIOS[name] = Scenario(
            script=script,
            num_nodes=num_nodes,
            conditions=conditions or NetworkConditions(),
            gossip=gossip or GossipConfig(),
        )
        return script

    return register


@scenario(num_nodes=2)
async def only_peer_leaves(swarm: Swarm, num_nodes: int) -> None:
    """All nodes but one leave. The remaining node must keep publishing without delay."""
    await start_swarm(swarm, num_nodes)
    await swarm.settle()
    for index in range(1, num_nodes):
        await swarm.crash(index)
    for _ in range(5):
        start_s = swarm.clock.monotonic_s()
        await swarm.publish(0)
        expect(swarm.clock.monotonic_s() == start_s, "publishing was delayed on a node without peers")
        await swarm.clock.sleep(30.0)
    for index in range(1, num_nodes):
        await swarm.start(index)
    await swarm.settle()


@scenario(num_nodes=6)
async def all_peers_leave_during_join(swarm: Swarm, num_nodes: int) -> None:
    """All peers crash while a new node is joining. The join must still finish."""
    existing = [*range(num_nodes - 1)]
    longest_s = 0.0
    await start_swarm(swarm, len(existing))
    for _ in range(3):
        await asyncio.gather(*map(swarm.publish, existing))
    await swarm.settle()
    for attempt in range(8):
        joiner = num_nodes + attempt
        start_s = swarm.clock.monotonic_s()
        joining = asyncio.ensure_future(swarm.start(joiner, *existing))
        await swarm.clock.sleep(0.05 + 0.15 * attempt)
        for index in existing:
            await swarm.crash(index)
        await joining
        longest_s = max(longest_s, swarm.clock.monotonic_s() - start_s)
        await swarm.publish(joiner)
        await restart_all(swarm, existing)
    expect(longest_s <= 120.0, f"joining took {longest_s:.0f} s after all peers had left")
    await swarm.settle()


@scenario(num_nodes=8)
async def flapping_peer(swarm: Swarm, num_nodes: int) -> None:
    """One peer crashes and restarts every second or two. The other nodes must not slow down."""
    await start_swarm(swarm, num_nodes)
    await swarm.settle()
    stable = [*range(num_nodes - 1)]
    flapping = num_nodes - 1
    longest_s = 0.0
    for turn in range(20):
        await swarm.crash(flapping)
        await swarm.publish(stable[turn % len(stable)])
        longest_s = max(longest_s, await swarm.wait_until_equal(stable, within_s=60.0))
        await swarm.start(flapping, 0)
        await swarm.publish(flapping)
        await swarm.clock.sleep(swarm.rng.uniform(0.0, 1.5))
    expect(longest_s <= 5 * swarm.gossip.period_s, f"a flapping peer delayed the others for {longest_s:.1f} s")
    await swarm.settle()


@scenario(num_nodes=200)
async def join_storm(swarm: Swarm, num_nodes: int) -> None:
    """All nodes join at the same time through a single peer."""
    await swarm.start(0)
    for _ in range(20):
        await swarm.publish(0)
    await asyncio.gather(*(swarm.start(index, 0) for index in range(1, num_nodes)))
    await asyncio.gather(*(swarm.publish(index) for index in range(0, num_nodes, 10)))
    await swarm.settle()


@scenario(num_nodes=5, gossip=GossipConfig(period_s=1800.0))
async def week_offline(swarm: Swarm, num_nodes: int) -> None:
    """One node goes offline for a week with an unsent update, while the others keep training."""
    await start_swarm(swarm, num_nodes)
    await swarm.settle(within_s=20 * HOUR_S)
    offline_node = num_nodes - 1
    others = [*range(num_nodes - 1)]
    swarm.links.partition(swarm.ids([offline_node]))
    swarm.links.muted.update(swarm.ids([offline_node]))
    await swarm.publish(offline_node)
    await swarm.crash(offline_node)
    swarm.links.heal()
    for _ in range(7 * 24 // 2):
        await swarm.clock.sleep(2 * HOUR_S)
        await swarm.publish(swarm.rng.choice(others))
    await swarm.start(offline_node)
    await swarm.settle(within_s=2 * HOUR_S)


@scenario(num_nodes=40)
async def split_brain(swarm: Swarm, num_nodes: int) -> None:
    """The network splits in two for half of the run. Both halves keep training and must converge afterwards."""
    await start_swarm(swarm, num_nodes)
    await swarm.settle()
    halves = [*range(0, num_nodes, 2)], [*range(1, num_nodes, 2)]
    for is_partitioned in (False, True, True, False):
        if is_partitioned:
            swarm.links.partition(*map(swarm.ids, halves))
        else:
            swarm.links.heal()
        for _ in range(4):
            await asyncio.gather(*(swarm.publish(swarm.rng.choice(half)) for half in halves))
            await swarm.clock.sleep(5 * swarm.gossip.period_s)
        if is_partitioned:
            await asyncio.gather(*(swarm.wait_until_equal(half) for half in halves))
    await swarm.settle()


@scenario(num_nodes=10, conditions=NetworkConditions(duplication=1.0))
async def duplicate_flood(swarm: Swarm, num_nodes: int) -> None:
    """Every message arrives twice, and one peer resends its records 1,000 times. No record may be applied twice."""
    await start_swarm(swarm, num_nodes)
    await swarm.publish(0)
    replica = swarm.node(0).ledger.replica
    duplicate = make_push(replica, replica.records)
    await swarm.settle()
    fetched = [swarm.node(index).admission.num_deltas_fetched for index in range(num_nodes)]
    transport = swarm.node(0).transport
    for _ in range(1000 // num_nodes):
        await asyncio.gather(
            *(call_peer(transport, peer, duplicate, SyncMessage) for peer in swarm.node(0).peers.addresses())
        )
    for index in range(num_nodes):
        num_refetched = swarm.node(index).admission.num_deltas_fetched - fetched[index]
        expect(num_refetched == 0, f"node {index} downloaded {num_refetched} deltas that it already had")
    await swarm.settle()


@scenario(num_nodes=10)
async def slow_blob_owner_dies(swarm: Swarm, num_nodes: int) -> None:
    """A slow node crashes while others download its deltas. No node may be blocked, and no delta may be lost."""
    await start_swarm(swarm, num_nodes)
    await swarm.settle()
    owner = 0
    others = [*range(1, num_nodes)]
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
    expect(spread_s <= 5 * swarm.gossip.period_s, f"a slow peer delayed other records for {spread_s:.1f} s")
    await swarm.crash(owner)
    await swarm.publish(2)
    await swarm.wait_until_equal(others)
    swarm.links.heal()
    await swarm.start(owner, 1)
    await swarm.settle()


@scenario(num_nodes=12)
async def one_way_links(swarm: Swarm, num_nodes: int) -> None:
    """A third of the nodes can receive but cannot send. The other nodes must not be blocked."""
    await start_swarm(swarm, num_nodes)
    await swarm.settle()
    muted = [*range(num_nodes // 3)]
    healthy = [*range(num_nodes // 3, num_nodes)]
    swarm.links.muted.update(swarm.ids(muted))
    for _ in range(5):
        await asyncio.gather(swarm.publish(muted[0]), swarm.publish(healthy[0]))
        await swarm.clock.sleep(5 * swarm.gossip.period_s)
    await swarm.wait_until_equal(healthy)
    swarm.links.heal()
    await swarm.settle()


@scenario(
    num_nodes=1000,
    conditions=NetworkConditions(loss=0.3, duplication=0.3, delay_s=(0.01, 0.4)),
    gossip=GossipConfig(period_s=5.0),
)
async def chaos(swarm: Swarm, num_nodes: int) -> None:
    """Messages are lost (30%), duplicated (30%) and reordered, the network splits twice, and 10% of nodes crash."""
    all_nodes = [*range(num_nodes)]
    period_s = swarm.gossip.period_s
    starting = [asyncio.ensure_future(start_swarm(swarm, num_nodes, num_publishers=0))]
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


async def start_swarm(swarm: Swarm, num_nodes: int, num_publishers: int | None = None) -> None:
    """Start all nodes at once, each with the addresses of up to three others.

    Then the first `num_publishers` nodes (by default, all nodes) publish one update each.
    """
    contacts = [swarm.rng.sample(range(index), min(3, index)) for index in range(num_nodes)]
    await asyncio.gather(*(swarm.start(index, *node_contacts) for index, node_contacts in enumerate(contacts)))
    await asyncio.gather(*map(swarm.publish, range(num_nodes if num_publishers is None else num_publishers)))


async def restart_all(swarm: Swarm, indices: list[int]) -> None:
    """Restart these nodes concurrently."""
    await asyncio.gather(*map(swarm.start, indices))


def expect(condition: bool, message: str) -> None:
    if not condition:
        raise InvariantViolation(message)
