"""Workers that finish at different times all leave with the same updates, whatever the network's delays."""

from __future__ import annotations

import asyncio
import random

import pytest

from spikemesh.swarm.codec import Hello, decode_message
from spikemesh.swarm.node import Node
from spikemesh.swarm.transport import TransportStatistics
from testbed.simulator.cluster import Cluster, get_digests
from testbed.simulator.fixtures import make_update

EXIT_TIMEOUT_S = 60.0


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
async def test_workers_leave_with_equal_digests_before_the_timeout(cluster: Cluster, seed: int) -> None:
    rng = random.Random(seed)

    async def work(cluster: Cluster, number: int, node: Node) -> object:
        await cluster.clock.sleep(3 + rng.choice([0.0, 0.1, 5.0]) * rng.random())
        assert await node.publish(*make_update(number, 1))
        async with asyncio.timeout(EXIT_TIMEOUT_S):
            await node.finish_training(wait_for_others=True)
        await cluster.stop(number)
        assert node.ledger.records.num_visible == 3
        return get_digests(node)

    cluster.network.link = lambda *_: rng.choice([0.001, 0.02, 0.3])
    nodes = list[Node]()
    for number in range(3):
        nodes.append(await cluster.start(number, *nodes, is_training=True))
    assert len({*await asyncio.gather(*(work(cluster, *pair) for pair in enumerate(nodes)))}) == 1


@pytest.mark.parametrize("wait_for_others", [False, True])
async def test_exit_does_not_wait_for_a_peer_that_has_said_goodbye(cluster: Cluster, wait_for_others: bool) -> None:
    stayer = await cluster.start(0, is_training=True)
    leaver = await cluster.start(1, stayer, is_training=True)
    await leaver.finish_training(wait_for_others=False)
    assert await stayer.publish(*make_update(0, 1))
    # From now on, a request to the leaver lasts until its timeout.
    leaver.handler = lambda *_: asyncio.Event().wait()  # type: ignore[assignment]
    stayer.transport.statistics = lambda: TransportStatistics(departed={leaver.id})  # type: ignore[method-assign]
    start_s = cluster.clock.monotonic_s()
    await stayer.finish_training(wait_for_others=wait_for_others)
    assert cluster.clock.monotonic_s() - start_s < 2.0


async def test_delayed_greeting_does_not_hide_that_a_peer_has_finished(cluster: Cluster) -> None:
    first = await cluster.start(0, is_training=True)
    second = await cluster.start(1, first, is_training=True)
    serve = second.handler

    async def delay_welcome(peer_id: bytes, request: bytes) -> bytes:
        reply = await serve(peer_id, request)
        await cluster.clock.sleep(3.0 * isinstance(decode_message(request), Hello))
        return reply

    second.handler = delay_welcome  # type: ignore[assignment]
    greeting = asyncio.ensure_future(first.gossip.greet(second.transport.address))
    await cluster.clock.sleep(1.0)
    await second.finish_training(wait_for_others=False)
    assert not greeting.done() and await greeting
    assert not first.peers.get(second.id).is_training
