"""Flood one sealer with fresh keys while honest guests train, with real nodes in virtual time.

The model is the toy of `testbed.simulator.guests`, whose sealer closes a batch every two seconds. Waits are therefore
reported in batches, which last longer with a larger model. Links have no limits on bandwidth or connections here.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import statistics
from dataclasses import dataclass

from benchmarks.common.report import Report
from spikemesh.errors import InvalidData, PeerUnreachable
from spikemesh.swarm.codec import (
    BlobPart,
    GetBlob,
    Hello,
    PeerInfo,
    Receipt,
    Refusal,
    Submission,
    Welcome,
    decode_message,
    encode_message,
)
from spikemesh.swarm.node import Node
from spikemesh.swarm.pooling.limits import MIN_ROUND_S
from spikemesh.swarm.sync.rpc import call_peer
from testbed.simulator import run_in_virtual_time
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import THETA0, make_update, peer_id
from testbed.simulator.guests import PUBLIC_GENESIS, QuadraticModel, SimulatedGuest
from testbed.simulator.memory_transport import MemoryTransport

ROUND_S = MIN_ROUND_S
WARM_UP_ROUNDS = 6
FIRST_FLOOD_KEY = 1000


@dataclass(frozen=True, kw_only=True)
class FloodFigures:
    """What has happened during a flood.

    Attributes:
        num_submitted: The number of updates that the established guests have trained during the flood.
        num_used: How many of these are in pools.
        newcomer_waits: For each newcomer whose work was used in time, the batches between its start and then.
        num_flood_used: The number of the flood's updates in pools.
        max_queued: The most updates that the sealer has held at once.
    """

    num_submitted: int
    num_used: int
    newcomer_waits: list[float]
    num_flood_used: int
    max_queued: int


async def attack(cluster: Cluster, sealer: Node, model: QuadraticModel, index: int) -> None:
    """Submit noise under one key, twice per batch. Every other key withholds it."""
    transport = MemoryTransport(cluster.network, id=peer_id(index))
    delta = b""

    async def answer(_: bytes, request: bytes) -> bytes:
        if not isinstance(decode_message(request), GetBlob):
            return encode_message(Refusal(reason="busy", text=""))
        if index % 2:
            await cluster.clock.sleep(3600)
        return encode_message(BlobPart(data=delta, total_bytes=len(delta)))

    await transport.start(answer)
    address = sealer.transport.address
    try:
        # The greetings also flood the sealer's table of peers.
        await call_peer(transport, address, Hello(run_id=cluster.run_id, address=PeerInfo(id=peer_id(index))), Welcome)
        for seq in itertools.count(1):
            delta = model.make_signs(THETA0, seed=index << 20 | seq, signal=0)
            record, _ = make_update(index, seq, delta=delta, invite=None, run_id=cluster.run_id)
            is_taken = False
            while not is_taken:
                with contextlib.suppress(PeerUnreachable, InvalidData):
                    receipt = await call_peer(transport, address, Submission(record=record.wire), Receipt)
                    is_taken = receipt.state in ("queued", "judged")
                await cluster.clock.sleep(0.0 if is_taken else ROUND_S / 2)
    finally:
        await transport.close()


async def run_flood(num_keys: int, num_established: int, num_newcomers: int, num_rounds: int) -> FloodFigures:
    """Let guests become established, and then train for `num_rounds` during a flood, in which newcomers join."""
    async with Cluster(None, genesis=PUBLIC_GENESIS) as cluster, asyncio.TaskGroup() as group:
        clock = cluster.clock
        model = QuadraticModel()
        sealer = await cluster.start(0, pooling=model.pooling)
        assert sealer.pooler is not None

        async def start_guest(number: int) -> SimulatedGuest:
            return SimulatedGuest(await cluster.start(number, sealer, invite=None), model)

        def count_used(keys: list[bytes]) -> int:
            return sum(sealer.ledger.records.count_credit(key).num_updates for key in keys)

        guests = [await start_guest(number) for number in range(1, 1 + num_established)]
        keys = [guest.node.id for guest in guests]
        await asyncio.gather(*(guest.train(WARM_UP_ROUNDS) for guest in guests))
        await clock.sleep(ROUND_S)
        assert all(map(sealer.context.is_established, keys))
        num_used_before = count_used(keys)

        flood_keys = range(FIRST_FLOOD_KEY, FIRST_FLOOD_KEY + num_keys)
        background = [group.create_task(attack(cluster, sealer, model, index)) for index in flood_keys]
        await clock.sleep(ROUND_S)
        waits = []

        async def join_and_train(number: int) -> None:
            newcomer = await start_guest(number)
            start_s = clock.monotonic_s()
            background.append(group.create_task(newcomer.train()))
            while not count_used([newcomer.node.id]):
                await clock.sleep(ROUND_S)
            waits.append((clock.monotonic_s() - start_s) / ROUND_S)

        background.extend([group.create_task(join_and_train(500 + index)) for index in range(num_newcomers)])
        training = asyncio.gather(*(guest.train(num_rounds) for guest in guests))
        max_queued = 0
        while not training.done():
            max_queued = max(max_queued, sealer.pooler.queue.num_updates)
            await clock.sleep(ROUND_S / 8)
        await clock.sleep(ROUND_S)  # The last updates reach a pool.
        for task in background:
            task.cancel()
        assert not any(task.done() for task in cluster.running.values()), "a node has crashed"
        return FloodFigures(
            num_submitted=num_established * num_rounds,
            num_used=count_used(keys) - num_used_before,
            newcomer_waits=waits,
            num_flood_used=count_used([*map(peer_id, flood_keys)]),
            max_queued=max_queued,
        )


def measure_flood(report: Report) -> None:
    num_newcomers = 8
    num_rounds = 150
    figures = run_in_virtual_time(run_flood(1000, 16, num_newcomers, num_rounds))
    note = f"of {figures.num_submitted} updates of 16 established guests, while 1,000 keys send noise or withhold it"
    report.at_least("established.used", figures.num_used / figures.num_submitted, "share", target=0.9, note=note)
    waits = figures.newcomer_waits
    note = f"of {num_newcomers} honest newcomers, within the flood's {num_rounds} batches"
    report.record("newcomers.used", len(waits), "guests", note=note)
    if waits:
        note = "from a newcomer's start until one of its updates is used"
        report.record("newcomers.wait.median", statistics.median(waits), "batches", note=note)
        report.record("newcomers.wait.longest", max(waits), "batches", note=note)
    report.record("flood.used", figures.num_flood_used, "updates", note="of the flood's keys, in all pools")
    report.record("queue", figures.max_queued, "updates", note="the most that the sealer has held at once")
