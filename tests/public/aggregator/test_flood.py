"""Flood one aggregator with fresh keys while honest guests train, with real nodes in virtual time."""

from __future__ import annotations

import asyncio
import contextlib
import itertools

import pytest
from msgspec.structs import replace

from spikemesh.errors import InvalidData, PeerUnreachable
from spikemesh.notices import Code
from spikemesh.public.aggregator.traffic import MIN_SLOTS
from spikemesh.public.limits import MAX_NEW_KEYS
from spikemesh.public.protocol import Submission, send_submission
from spikemesh.public.status import describe_aggregator
from spikemesh.run.config.link import Link
from spikemesh.swarm.codec import BlobPart, GetBlob, Hello, PeerInfo, Refusal, Welcome, decode_message, encode_message
from spikemesh.swarm.crdt import Settings
from spikemesh.swarm.crdt.aggregates import MIN_ROUND_S
from spikemesh.swarm.crdt.guest_list import Door
from spikemesh.swarm.crdt.moderation import Steer
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.rpc import call_peer
from testbed.simulator import run_in_virtual_time
from testbed.simulator.cluster import Cluster, make_budget_genesis
from testbed.simulator.fixtures import THETA0, make_update, peer_id
from testbed.simulator.guests import (
    PUBLIC_GENESIS,
    QuadraticModel,
    SimulatedGuest,
    approve,
    get_aggregator,
)
from testbed.simulator.memory_transport import MemoryTransport

pytestmark = pytest.mark.long

ROUND_S = MIN_ROUND_S
WARM_UP_ROUNDS = 6
FIRST_FLOOD_KEY = 1000


async def attack(cluster: Cluster, founder: Node, model: QuadraticModel, index: int) -> None:
    """Submit noise under one key, twice per cohort. Every other key withholds it."""
    transport = MemoryTransport(cluster.network, id=peer_id(index))
    delta = b""

    async def answer(_: bytes, request: bytes) -> bytes:
        if not isinstance(decode_message(request), GetBlob):
            return encode_message(Refusal(reason="busy", text=""))
        if index % 2:
            await cluster.clock.sleep(3600)
        return encode_message(BlobPart(data=delta, total_bytes=len(delta)))

    await transport.start(answer)
    address = founder.transport.address
    try:
        # The greetings also flood the aggregator's table of peers.
        await call_peer(transport, address, Hello(run_id=cluster.run_id, address=PeerInfo(id=peer_id(index))), Welcome)
        for seq in itertools.count(1):
            delta = model.make_signs(THETA0, seed=index << 20 | seq, signal=0)
            record, _ = make_update(index, seq, delta=delta, invite=None, run_id=cluster.run_id)
            is_taken = False
            while not is_taken:
                with contextlib.suppress(PeerUnreachable, InvalidData):
                    receipt = await send_submission(transport, address, Submission(record=record.wire))
                    is_taken = receipt.state in ("queued", "judged")
                await cluster.clock.sleep(0.0 if is_taken else ROUND_S / 2)
    finally:
        await transport.close()


async def check_flood(num_keys: int, num_established: int, num_newcomers: int, num_rounds: int) -> None:
    """Let guests become established, and then train for `num_rounds` during a flood, in which newcomers join."""
    async with Cluster(None, genesis=PUBLIC_GENESIS) as cluster, asyncio.TaskGroup() as group:
        clock = cluster.clock
        model = QuadraticModel()
        founder = await cluster.start(0, screening=model.screening)

        async def start_guest(number: int) -> SimulatedGuest:
            return SimulatedGuest(await cluster.start(number, founder, invite=None), model)

        def count_used(keys: list[bytes]) -> int:
            return sum(founder.ledger.records.count_credit(key).num_updates for key in keys)

        guests = [await start_guest(number) for number in range(1, 1 + num_established)]
        keys = [guest.node.id for guest in guests]
        await asyncio.gather(*(guest.train(WARM_UP_ROUNDS) for guest in guests))
        await clock.sleep(ROUND_S)
        assert all(map(get_aggregator(founder).queue.is_established, keys))
        num_used_before = count_used(keys)

        flood_keys = range(FIRST_FLOOD_KEY, FIRST_FLOOD_KEY + num_keys)
        background = [group.create_task(attack(cluster, founder, model, index)) for index in flood_keys]
        await clock.sleep(ROUND_S)
        newcomers = [await start_guest(500 + index) for index in range(num_newcomers)]
        background += [group.create_task(newcomer.train()) for newcomer in newcomers]
        training = asyncio.gather(*(guest.train(num_rounds) for guest in guests))
        max_queued = 0
        established = set[bytes]()  # Noise can pass screening once.
        queue = get_aggregator(founder).queue
        while not training.done():
            max_queued = max(max_queued, queue.num_updates)
            established.update(filter(queue.is_established, queue.slots.holders))
            await clock.sleep(ROUND_S / 8)
        await clock.sleep(ROUND_S)  # The last updates reach an aggregate.
        for task in background:
            task.cancel()
        assert not any(task.done() for task in cluster.running.values()), "a node has crashed"
        assert count_used(keys) - num_used_before >= 0.9 * num_established * num_rounds
        num_admitted = sum(count_used([newcomer.node.id]) > 0 for newcomer in newcomers)
        assert num_admitted > 0
        assert max_queued <= MAX_NEW_KEYS + len(established)


def test_flood_neither_displaces_established_guests_nor_locks_a_newcomer_out() -> None:
    run_in_virtual_time(check_flood(num_keys=2 * MAX_NEW_KEYS, num_established=3, num_newcomers=2, num_rounds=20))


@pytest.mark.genesis(make_budget_genesis(10**6, replace(PUBLIC_GENESIS, round_s=60.0)))
async def test_organizer_sees_four_thousand_idle_keys_and_ends_the_attack(
    cluster: Cluster, model: QuadraticModel
) -> None:
    founder = await cluster.start(0, screening=model.screening, link=Link(1e-6, 1e-6))
    aggregator = get_aggregator(founder)
    holders = aggregator.queue.slots.holders
    worker, invited = [SimulatedGuest(await cluster.start(number, founder, invite=None), model) for number in (1, 2)]
    tasks = [asyncio.ensure_future(worker.train())]
    await asyncio.sleep(5 * 60)

    async def check_in_forever() -> None:
        while True:
            for number in range(4000):
                aggregator.queue.answer(number.to_bytes(32), Submission())
            await asyncio.sleep(60)

    def get_codes() -> set[Code]:
        return {notice.code for notice in describe_aggregator(aggregator, founder).notices}

    tasks.append(asyncio.ensure_future(check_in_forever()))
    await asyncio.sleep(1)
    tasks.append(asyncio.ensure_future(invited.train()))
    await asyncio.sleep(60)
    assert len(holders) == MIN_SLOTS and invited.node.id not in holders
    assert get_codes() == {Code.FLOOD_OF_KEYS}

    await founder.admin.apply(approve(invited.node.id))
    await cluster.wait_until(lambda: invited.node.id in holders, timeout_s=2 * 60)
    await founder.admin.apply(Steer(Settings(door=Door())))
    await asyncio.sleep(2 * 60)
    assert set(holders) == {worker.node.id, invited.node.id} and invited.num_used
    assert get_codes() == {Code.APPLICANTS_WAITING}
    assert describe_aggregator(aggregator, founder).num_waiting == 0
    for task in tasks:
        task.cancel()
