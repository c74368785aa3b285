"""How much later honest work arrives while free keys announce deltas that they never send."""

from __future__ import annotations

import asyncio
from itertools import count

from blake3 import blake3

from benchmarks.byzantine.parts.attacks import never_sent, tell, withholding
from benchmarks.common.report import Report
from spikemesh.node import RETENTION_BYTES, Ledger, Node
from spikemesh.sim import Swarm, run_in_virtual_time
from spikemesh.sim.disk import MemoryStore
from spikemesh.sim.fixtures import GENESIS, RUN_ID, THETA0, make_contribution, make_delta, peer_id
from spikemesh.sim.swarm import Member
from spikemesh.transport import PeerAddress

HONEST = range(2)
KEYS = range(2, 42)
AWAY = 100
"""Made most of the history and is not there, so that nobody is believed who offers a snapshot instead."""
NUM_CONTRIBUTIONS = 20
PAUSE_S = 1.0
LOOK_S = 0.01


async def delivery_s(*, are_lying: bool, have_worked: bool) -> float:
    """Virtual seconds until one of two who work holds what the other one publishes, on average."""
    async with Swarm() as swarm, asyncio.TaskGroup() as lying:
        nodes = await _met(swarm, KEYS if have_worked else range(0), are_lying=are_lying)
        flooding = [lying.create_task(_flood(nodes[key], [peer_id(h) for h in HONEST])) for key in KEYS if are_lying]
        await swarm.clock.sleep(10 * PAUSE_S)
        spent_s = 0.0
        for number in range(NUM_CONTRIBUTIONS):
            author, other = HONEST[number % 2], HONEST[(number + 1) % 2]
            start_s, record = swarm.clock.monotonic_s(), await swarm.publish(author)
            while not swarm.count_holders(record, author, [other]):
                await swarm.clock.sleep(LOOK_S)
            spent_s += swarm.clock.monotonic_s() - start_s
            await swarm.clock.sleep(PAUSE_S)
        for task in flooding:
            task.cancel()
        return spent_s / NUM_CONTRIBUTIONS


async def _met(swarm: Swarm, authors: range, *, are_lying: bool) -> dict[int, Node]:
    """Two who work and forty others. They all know the two, and the same history."""
    delta = make_delta(0)
    made = [(number, 1) for number in (*HONEST, *authors)] + [(AWAY, seq) for seq in range(1, 100)]
    history = Ledger.open(MemoryStore(), GENESIS, RUN_ID, THETA0)
    history.insert([make_contribution(*place, delta=delta)[0] for place in made], {blake3(delta).digest(): delta})
    nodes = dict[int, Node]()
    for number in (*HONEST, *KEYS):
        member = swarm.members[number] = Member(number)
        ledger = Ledger(member.store, GENESIS, RUN_ID, THETA0, history.replica, RETENTION_BYTES)
        lie = withholding if are_lying and number in KEYS else lambda _: None
        nodes[number] = await swarm.open(member, ledger, lie)
        for honest in HONEST:
            nodes[number].peers.add(PeerAddress(id=peer_id(honest)))
    return nodes


async def _flood(node: Node, peers: list[bytes]) -> None:
    """A new contribution every second that never comes."""
    async with asyncio.TaskGroup() as telling:
        for seq in count(2):
            for peer in peers:
                telling.create_task(tell(node, peer, *never_sent(node, seq, 1)))
            await node.clock.sleep(PAUSE_S)


def measure(report: Report) -> None:
    calm_s = run_in_virtual_time(delivery_s(are_lying=False, have_worked=False))
    note = f"40 honest ones: {calm_s:.2f} virtual seconds"
    strangers, members = (
        run_in_virtual_time(delivery_s(are_lying=True, have_worked=worked)) / calm_s for worked in (False, True)
    )
    report.at_most("delivery.withholding_strangers", strangers, "times", target=3.0, note=note)
    report.record("delivery.withholding_members", members, "times", note=f"{note}; the work of all 42 counts")
