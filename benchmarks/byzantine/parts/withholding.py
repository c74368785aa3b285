"""Measure how much honest updates are delayed while attackers announce deltas that they never send.

The attackers are either strangers, who have never contributed, or members with one accepted contribution each.
"""

from __future__ import annotations

import asyncio
from itertools import count

from blake3 import blake3

from benchmarks.byzantine.parts.attacks import forge_contributions, push_records, withhold_deltas
from benchmarks.common.report import Report
from spikemesh.node import RETENTION_BYTES, Ledger, Node
from spikemesh.sim import Swarm, run_in_virtual_time
from spikemesh.sim.disk import MemoryStore
from spikemesh.sim.fixtures import GENESIS, RUN_ID, THETA0, make_contribution, make_delta, peer_id
from spikemesh.sim.swarm import Member
from spikemesh.transport import PeerAddress

HONEST = range(2)
OTHERS = range(2, 42)
OFFLINE_AUTHOR = 100
"""An offline author of most of the history. Without its attestation, no node accepts a snapshot."""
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
            while not swarm.count_holders(record, author, [other]):
                await swarm.clock.sleep(POLL_S)
            total_s += swarm.clock.monotonic_s() - start_s
            await swarm.clock.sleep(PAUSE_S)
        for task in floods:
            task.cancel()
        return total_s / NUM_CONTRIBUTIONS


async def _start_nodes(swarm: Swarm, authors: range, *, are_malicious: bool) -> dict[int, Node]:
    """Start two honest nodes and forty others. All share one history and know the two honest nodes."""
    delta = make_delta(0)
    entries = [(number, 1) for number in (*HONEST, *authors)] + [(OFFLINE_AUTHOR, seq) for seq in range(1, 100)]
    history = Ledger.open(MemoryStore(), GENESIS, RUN_ID, THETA0)
    history.insert([make_contribution(*entry, delta=delta)[0] for entry in entries], {blake3(delta).digest(): delta})
    nodes = dict[int, Node]()
    for number in (*HONEST, *OTHERS):
        member = swarm.members[number] = Member(number)
        ledger = Ledger(member.store, GENESIS, RUN_ID, THETA0, history.replica, RETENTION_BYTES)
        patch = withhold_deltas if are_malicious and number in OTHERS else lambda _: None
        nodes[number] = await swarm.open(member, ledger, patch)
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
