"""Measure how much honest updates are delayed while strangers hold connections open, over real QUIC.

A stranger is a key without an invite, which anyone can create for free. Each one announces large requests that
it never completes. This part uses wall time, because the simulator cannot show the cost of a connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator
from typing import Any

from iroh.iroh_ffi import EndpointAddr, EndpointBuilder, EndpointId, RelayMode

from benchmarks.common.report import Report, Spread
from spikemesh.node import Ledger, Node
from spikemesh.node.clock import SystemClock
from spikemesh.node.service import DeferredHandler
from spikemesh.transport import Limits, PeerAddress
from spikemesh.transport.base import HEADER, FrameKind
from spikemesh.transport.binding import IROH_ERRORS
from spikemesh.transport.p2p import P2PTransport
from spikemesh.transport.pool import ALPN
from tests.support.sim.disk import MemoryStore
from tests.support.sim.fixtures import GENESIS, RUN_ID, THETA0, make_contribution, make_identity

LIMITS = Limits()
NUM_ATTACKERS = LIMITS.max_connections + 2
NUM_CONTRIBUTIONS = 60
PAUSE_S = 0.1
POLL_S = 0.001


@contextlib.asynccontextmanager
async def run_honest_node(index: int) -> AsyncIterator[Node]:
    """Run a node on loopback that has published one contribution."""
    ledger, identity, handler = (
        Ledger(MemoryStore(), GENESIS, RUN_ID, THETA0),
        make_identity(index),
        DeferredHandler(),
    )
    transport = P2PTransport(
        secret_key=identity.secret, bind="127.0.0.1:0", limits=LIMITS, is_contributor=ledger.is_contributor
    )
    await transport.start(handler)
    node = Node(identity=identity, ledger=ledger, transport=transport, clock=SystemClock(), rng=random.Random(index))
    handler.bind(node.handler, ledger.is_contributor)
    running = asyncio.ensure_future(node.run())
    try:
        await publish(node, index)
        yield node
    finally:
        running.cancel()
        await transport.close()


async def publish(node: Node, index: int) -> None:
    await node.publish(*make_contribution(index, 1 + node.ledger.records.counts.get(node.id, 0)))


async def time_delivery(nodes: dict[int, Node]) -> Spread:
    """Measure the milliseconds until each of two nodes receives what the other publishes."""
    times = list[float]()
    for turn in range(NUM_CONTRIBUTIONS):
        author = turn % 2
        start_s = time.perf_counter()
        await publish(nodes[author], author)
        await _wait_until_synced(nodes)
        times.append(1000 * (time.perf_counter() - start_s))
        await asyncio.sleep(PAUSE_S)
    return Spread.from_values(times)


async def _wait_until_synced(nodes: dict[int, Node]) -> None:
    while len({node.ledger.replica.records.digest for node in nodes.values()}) > 1:
        await asyncio.sleep(POLL_S)


async def hold_connections(address: PeerAddress) -> None:
    """Keep connecting under a new key, and announce as many maximum-size requests as the limits allow."""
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


async def run_attack() -> tuple[Spread, Spread, int]:
    """Return the delivery times without and with attackers, and the victim's connection count under attack."""
    async with run_honest_node(0) as first, run_honest_node(1) as second:
        nodes = {0: first, 1: second}
        await second.bootstrap((first.transport.address,))
        await _wait_until_synced(nodes)
        baseline = await time_delivery(nodes)
        attackers = [asyncio.ensure_future(hold_connections(first.transport.address)) for _ in range(NUM_ATTACKERS)]
        while first.transport.statistics().num_connections < LIMITS.max_connections:
            await asyncio.sleep(0.1)
        attacked = await time_delivery(nodes)
        num_connections = first.transport.statistics().num_connections
        for task in attackers:
            task.cancel()
        await asyncio.gather(*attackers, return_exceptions=True)
        return baseline, attacked, num_connections


def measure(report: Report) -> None:
    baseline, attacked, num_connections = asyncio.run(run_attack())
    report.at_most(
        "delivery.holding_strangers",
        attacked.median / baseline.median,
        "times",
        target=3.0,
        note=f"no attackers: {baseline.median:.0f} ms; {num_connections} connections",
    )
