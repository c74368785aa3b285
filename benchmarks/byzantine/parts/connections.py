"""How much later honest work arrives while free keys hold connections and announce long requests, over real QUIC.

Times are those of a clock, as there is no other way to see what a connection costs; both sides have the same one.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator
from typing import Any

from blake3 import blake3
from iroh.iroh_ffi import EndpointAddr, EndpointBuilder, EndpointId, RelayMode

from benchmarks.common.report import Report, Spread
from spikemesh.node import Ledger, Node
from spikemesh.node.clock import SystemClock
from spikemesh.node.service import DeferredHandler
from spikemesh.sim.disk import MemoryStore
from spikemesh.sim.fixtures import GENESIS, RUN_ID, THETA0, make_contribution, make_identity
from spikemesh.transport import Limits, PeerAddress
from spikemesh.transport.base import HEADER, FrameKind
from spikemesh.transport.binding import IROH_ERRORS
from spikemesh.transport.p2p import P2PTransport
from spikemesh.transport.pool import ALPN

LIMITS = Limits()
NUM_KEYS = LIMITS.max_connections + 2
NUM_CONTRIBUTIONS = 60
PAUSE_S = 0.1
LOOK_S = 0.001


@contextlib.asynccontextmanager
async def working(number: int) -> AsyncIterator[Node]:
    """A node on loopback with a contribution of its own."""
    ledger, me, door = Ledger.open(MemoryStore(), GENESIS, RUN_ID, THETA0), make_identity(number), DeferredHandler()
    transport = P2PTransport(secret_key=me.secret, bind="127.0.0.1:0", limits=LIMITS, is_contributor=ledger.is_contributor)
    await transport.start(door)
    node = Node(identity=me, ledger=ledger, transport=transport, clock=SystemClock(), rng=random.Random(number))
    door.bind(node.handler, ledger.is_contributor)
    running = asyncio.ensure_future(node.run())
    try:
        await publish(node, number)
        yield node
    finally:
        running.cancel()
        await transport.close()


async def publish(node: Node, number: int) -> None:
    record, delta = make_contribution(number, node.ledger.next_seq(node.id))
    await node.publish(record, {blake3(delta).digest(): delta})


async def delivery_ms(nodes: dict[int, Node]) -> Spread:
    """Until one of the two holds what the other one publishes."""
    times = list[float]()
    for turn in range(NUM_CONTRIBUTIONS):
        author = turn % 2
        start_s = time.perf_counter()
        await publish(nodes[author], author)
        await _until_equal(nodes)
        times.append(1000 * (time.perf_counter() - start_s))
        await asyncio.sleep(PAUSE_S)
    return Spread.of(times)


async def _until_equal(nodes: dict[int, Node]) -> None:
    while len({node.ledger.replica.records.digest for node in nodes.values()}) > 1:
        await asyncio.sleep(LOOK_S)


async def hold(address: PeerAddress) -> None:
    """A free key that connects whenever it can, and announces as many of the longest requests as it may."""
    builder = EndpointBuilder()
    builder.apply_minimal()
    builder.relay_mode(RelayMode.disabled())
    builder.alpns([ALPN])
    builder.bind_addr("127.0.0.1:0")
    endpoint = await builder.bind()
    try:
        while True:
            with contextlib.suppress(*IROH_ERRORS):
                await _hold_once(endpoint, EndpointAddr(EndpointId.from_bytes(address.id), None, [*address.addresses]))
            await asyncio.sleep(1.0)
    finally:
        await endpoint.close()


async def _hold_once(endpoint: Any, peer: Any) -> None:
    connection = await endpoint.connect(peer, ALPN)
    streams = [await connection.open_bi() for _ in range(LIMITS.max_requests_per_peer)]
    for stream in streams:
        await stream.send().write_all(HEADER.pack(FrameKind.REQUEST, LIMITS.max_request_bytes) + b"x")
    await connection.closed()


async def measured() -> tuple[Spread, Spread, int]:
    """Without the keys, with them, and how many connections the first node has then."""
    async with working(0) as first, working(1) as second:
        nodes = {0: first, 1: second}
        await second.bootstrap((first.transport.address,))
        await _until_equal(nodes)
        calm = await delivery_ms(nodes)
        holding = [asyncio.ensure_future(hold(first.transport.address)) for _ in range(NUM_KEYS)]
        while first.transport.statistics().num_connections < LIMITS.max_connections:
            await asyncio.sleep(0.1)
        held = await delivery_ms(nodes)
        num_connections = first.transport.statistics().num_connections
        for task in holding:
            task.cancel()
        await asyncio.gather(*holding, return_exceptions=True)
        return calm, held, num_connections


def measure(report: Report) -> None:
    calm, held, num_connections = asyncio.run(measured())
    report.at_most(
        "delivery.holding_strangers",
        held.median / calm.median,
        "times",
        target=3.0,
        note=f"no others: {calm.median:.0f} ms; {num_connections} connections",
    )
