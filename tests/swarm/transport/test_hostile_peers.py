"""Tests against silent, malformed and greedy peers, which are played by raw iroh endpoints."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from iroh.iroh_ffi import IrohError

from spikemesh.errors import PeerUnreachable
from spikemesh.swarm.transport import Limits, PeerAddress
from spikemesh.swarm.transport.base import HEADER, FrameKind
from testbed.hang import HANG_S
from tests.swarm.transport.world import ask, connect_raw, eventually

pytestmark = pytest.mark.long


async def test_stalled_peers_time_out(world):
    """Three stalls are covered: no stream, an incomplete header, and an incomplete body."""
    limits = Limits(idle_timeout_s=1.0, receive_timeout_s=0.5, max_requests=1)
    a = await world.start_node()
    b = await world.start_node(limits=limits)
    connection = await world.connect_outsider(b)
    streams = [await connection.open_bi() for _ in range(2)]
    await streams[0].send().write_all(b"\0")
    await streams[1].send().write_all(HEADER.pack(FrameKind.REQUEST, 100) + b"x")
    with pytest.raises(IrohError):
        await asyncio.wait_for(streams[1].recv().read_exact(1), HANG_S)
    assert await ask(a, b.address, b"ok") == b"ok"
    assert await asyncio.wait_for(connection.closed(), HANG_S)
    await eventually(lambda: b.statistics().num_connections == 0)


async def test_truncated_request_is_dropped(world):
    """A dropped stream looks complete, so only the length in the frame header reveals the truncation."""
    requests = []

    async def handler(_peer, request):
        requests.append(request)
        return b""

    b = await world.start_node(handler)
    connection = await world.connect_outsider(b)
    frames = [
        HEADER.pack(FrameKind.REQUEST, 9) + b"half",
        b"",
        b"\1",
        HEADER.pack(77, 0),
        HEADER.pack(FrameKind.REPLY, 0),
    ]
    for frame in frames:
        stream = await connection.open_bi()
        await stream.send().write_all(frame)
        await stream.send().finish()
        with pytest.raises(IrohError):
            await asyncio.wait_for(stream.recv().read_exact(1), HANG_S)
    assert requests == []


@pytest.mark.parametrize(
    ("frame", "message"),
    [
        (HEADER.pack(FrameKind.REPLY, 2**32 - 1), "a reply of 4294967295 bytes, but the limit is 9"),
        (HEADER.pack(FrameKind.REPLY, 5) + b"hal", "aborted its reply|closed the connection"),
        (HEADER.pack(200, 5), "frame of kind 200"),
        (b"\1", "aborted its reply|closed the connection"),
    ],
)
async def test_malformed_reply_is_rejected(world, frame, message):
    a = await world.start_node()
    raw = await world.bind_raw_endpoint()

    async def serve():
        connection = await (await (await raw.accept_next()).accept()).connect()
        stream = await connection.accept_bi()
        await stream.send().write_all(frame)
        await stream.send().finish()
        await connection.closed()

    server = asyncio.ensure_future(serve())
    try:
        peer = PeerAddress(id=raw.id().to_bytes(), addresses=tuple(raw.bound_sockets()))
        with pytest.raises(PeerUnreachable, match=message):
            await ask(a, peer, b"")
    finally:
        await a.close()
        await asyncio.wait_for(server, HANG_S)


async def test_connections_are_limited_in_total_and_per_peer(world):
    b = await world.start_node(limits=Limits(max_connections=3, max_connections_per_peer=2))
    raws = [await world.bind_raw_endpoint() for _ in range(3)]
    handles = []
    for _ in range(2):  # Connect one at a time, so that both ends agree on the order.
        handles.append(await connect_raw(raws[0], b.address))
        await eventually(lambda: b.statistics().num_connections == len(handles))
    handles.append(await connect_raw(raws[0], b.address))
    await asyncio.wait_for(handles[0].closed(), HANG_S)
    assert handles[1].close_reason() is None
    handles.append(await connect_raw(raws[1], b.address))
    await eventually(lambda: b.statistics().num_connections == 3)
    handles.append(await connect_raw(raws[2], b.address))
    await asyncio.wait_for(handles[1].closed(), HANG_S)  # The new connection evicts the oldest.
    assert b.statistics().num_connections == 3
    assert all(connection.close_reason() is None for connection in handles[2:])


async def test_unknown_peers_cannot_lock_out_members(world):
    """The attackers open many connections and announce large requests that they never send."""
    a = await world.start_node()
    limits = Limits(max_connections=6, max_requests=3)
    b = await world.start_node(limits=limits, is_member=lambda peer: peer == a.address.id)
    await ask(a, b.address, b"", max_reply_bytes=0)
    raws = [await world.bind_raw_endpoint() for _ in range(12)]
    handles = []
    for raw in raws:
        handles.append(await connect_raw(raw, b.address))
        handles.append(await handles[-1].open_bi())
        await handles[-1].send().write_all(HEADER.pack(FrameKind.REQUEST, 1 << 20) + b"x")
    await eventually(lambda: b.statistics().num_connections == 6)
    opened = a.statistics().num_connections_opened
    assert await ask(a, b.address, b"short") == b"short"
    assert len(await ask(a, b.address, bytes(1 << 17), max_reply_bytes=1 << 17)) == 1 << 17
    assert a.statistics().num_connections_opened == opened
    new_peer = await world.start_node()
    assert await ask(new_peer, b.address, b"new") == b"new"


async def test_other_protocol_version_is_rejected(world):
    b = await world.start_node()
    raw = await world.bind_raw_endpoint()
    with pytest.raises(IrohError):
        await connect_raw(raw, b.address, b"spikemesh/2")


async def test_peer_is_authenticated_by_key_not_address(world):
    a, b, c = [await world.start_node() for _ in range(3)]
    with pytest.raises(PeerUnreachable):
        await ask(a, replace(c.address, addresses=b.address.addresses), b"", timeout_s=1, max_reply_bytes=0)
