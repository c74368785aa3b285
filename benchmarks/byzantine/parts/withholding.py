"""Measure how much honest updates are delayed while attackers announce deltas that they never send.

The attackers hold an invite, because nodes do not request an outsider's deltas. They are either strangers, who have
never contributed, or members with one accepted contribution each.
"""

from __future__ import annotations

import asyncio
from itertools import count

from benchmarks.byzantine.parts.attacks import forge_contributions, push_records, withhold_deltas
from benchmarks.common.report import Report
from benchmarks.swarm.swarm_scale import make_history, start_from_history
from spikemesh.node import Node
from spikemesh.transport import PeerAddress
from tests.support.sim import Swarm, run_in_virtual_time
from tests.support.sim.fixtures import peer_id

HONEST = range(2)
OTHERS = range(2, 42)
NUM_CONTRIBUTIONS = 20
PAUSE_S = 1.0
POLL_S = 0.01


async def time_delivery(*, are_malicious: bool, are_members: bool) -> float:
    """Return the mean virtual seconds until one of two honest nodes receives what the other publishes."""
    async with Swarm() as swarm, asyncio.TaskGroup() as tasks:
        nodes = await _start_nodes(swarm, OTHERS if are_members else range(0), are_malicious=are_malicious)
        floods = [
            tasks.create_task(_flood(nodes[index], [peer_id(h) for h in HONEST])) for index in OTHERS if are_malicious
        ]
        await swarm.clock.sleep(10 * PAUSE_S)
        total_s = 0.0
        for number in range(NUM_CONTRIBUTIONS):
            author, other = HONEST[number % 2], HONEST[(number + 1) % 2]
            start_s, record = swarm.clock.monotonic_s(), await swarm.publish(author)
            while not swarm.count_holders(record, [other]):
                await swarm.clock.sleep(POLL_S)
            total_s += swarm.clock.monotonic_s() - start_s
            await swarm.clock.sleep(PAUSE_S)
        for task in floods:
            task.cancel()
        return total_s / NUM_CONTRIBUTIONS


async def _start_nodes(swarm: Swarm, authors: range, *, are_malicious: bool) -> dict[int, Node]:
    """Start two honest nodes and forty others. All share one history and know the two honest nodes."""
    history, nodes = make_history(swarm, (*HONEST, *authors)), dict[int, Node]()
    for number in (*HONEST, *OTHERS):
        patch = withhold_deltas if are_malicious and number in OTHERS else lambda _: None
        nodes[number] = await start_from_history(swarm, number, history, patch)
        for honest in HONEST:
            nodes[number].peers.add(PeerAddress(id=peer_id(honest)))
    return nodes


async def _flood(node: Node, peers: list[bytes]) -> None:
    """Announce one contribution per second whose delta never arrives."""
    async with asyncio.TaskGroup() as tasks:
        for seq in count(2):
            for peer in peers:
                tasks.create_task(push_records(node, peer, *forge_contributions(node, seq, 1)))
            await node.clock.sleep(PAUSE_S)


def measure(report: Report) -> None:
    baseline_s = run_in_virtual_time(time_delivery(are_malicious=False, are_members=False))
    note = f"with 40 honest peers instead: {baseline_s:.2f} virtual seconds"
    strangers, members = (
        run_in_virtual_time(time_delivery(are_malicious=True, are_members=are_members)) / baseline_s
        for are_members in (False, True)
    )
    report.at_most("delivery.withholding_strangers", strangers, "times", target=3.0, note=note)
    report.record("delivery.withholding_members", members, "times", note=f"{note}; all 42 nodes are contributors")
