"""Peers that are not members cannot take the members' share of a transport's permits, upload or memory."""

from __future__ import annotations

import asyncio
import contextlib

import pytest
from iroh.iroh_ffi import IrohError

from spikemesh.swarm.transport import Limits, RateLimiter, p2p
from spikemesh.swarm.transport.base import HEADER, FrameKind
from testbed.hang import HANG_S
from tests.swarm.transport.world import ask, connect_raw, eventually

pytestmark = pytest.mark.long

LARGE = bytes(2 << 20)
"""More than QUIC buffers for a stream that nobody reads."""
PATIENT = {"receive_timeout_s": 10 * HANG_S, "idle_timeout_s": 10 * HANG_S}


async def open_request(connection, num_bytes, body):
    stream = await connection.open_bi()
    await stream.send().write_all(HEADER.pack(FrameKind.REQUEST, num_bytes) + body)
    return stream


@pytest.mark.parametrize("limiter", [None, 1e9], ids=["unlimited", "limited"])
@pytest.mark.parametrize("is_invited", [True, False])
async def test_unread_replies_do_not_lock_out_a_newcomer(world, limiter, is_invited):
    """The newcomer counts as a member, if at all, only once its greeting has been handled."""
    members = set()
    requests = []

    async def handler(peer, request):
        requests.append(request)
        if request == b"hello" and is_invited:
            members.add(peer)
        return b"welcome" if request == b"hello" else LARGE

    limits = Limits(max_requests=3, **PATIENT)
    rate = RateLimiter(limiter) if limiter else None
    node = await world.start_node(handler, limits=limits, limiter=rate, is_member=members.__contains__)
    outsider = await world.connect_outsider(node)
    streams = [await open_request(outsider, 1, b"x") for _ in range(2)]
    for stream in streams:
        await stream.send().finish()
    await eventually(lambda: len(requests) == 2)
    newcomer = await world.start_node()
    assert await ask(newcomer, node.address, b"hello") == b"welcome"
    assert await ask(newcomer, node.address, b"get", max_reply_bytes=len(LARGE)) == LARGE


async def test_outsiders_requests_share_one_memory_budget(world):
    """The outsider announces far more than the budget. A smaller request still gets through."""
    limits = Limits(**PATIENT)
    node = await world.start_node(limits=limits, is_member=lambda peer: False)
    outsider = await world.connect_outsider(node)
    streams = [await open_request(outsider, 4 << 20, b"x") for _ in range(64)]
    resets = [asyncio.ensure_future(stream.send().stopped()) for stream in streams]
    try:
        await eventually(lambda: sum(not reset.done() for reset in resets) <= 16)
        follower = await world.start_node()
        assert await ask(follower, node.address, LARGE, max_reply_bytes=4 << 20) == LARGE
    finally:
        for reset in resets:
            reset.cancel()


@pytest.mark.parametrize("channel", ["one-way stream", "datagram"])
async def test_data_that_nobody_would_read_closes_the_connection(world, channel):
    node = await world.start_node(limits=Limits(**PATIENT))
    outsider = await world.connect_outsider(node)
    with contextlib.suppress(IrohError):
        if channel == "datagram":
            outsider.send_datagram(b"x")
        else:
            stream = await outsider.open_uni()
            await stream.write_all(b"x")
    assert "unexpected" in await outsider.closed()


async def test_outsiders_request_with_trailing_bytes_is_dropped(world):
    node = await world.start_node(limits=Limits(**PATIENT), is_member=lambda peer: False)
    outsider = await world.connect_outsider(node)
    stream = await open_request(outsider, 1, b"x and more")
    with pytest.raises(IrohError):
        await stream.recv().read_exact(1)


async def test_handshakes_that_never_end_give_way_to_a_new_one(world, monkeypatch):
    accept_connection = p2p.accept_connection
    stalled = []

    async def stall_the_first_two(*arguments):
        if len(stalled) < 2:
            stalled.append(asyncio.current_task())
            await asyncio.Event().wait()
        return await accept_connection(*arguments)

    monkeypatch.setattr(p2p, "accept_connection", stall_the_first_two)
    node = await world.start_node(limits=Limits(max_connections=2, **PATIENT))
    outsider = await world.bind_raw_endpoint()
    dials = [asyncio.ensure_future(connect_raw(outsider, node.address)) for _ in range(2)]
    try:
        await eventually(lambda: len(stalled) == 2)
        member = await world.start_node()
        assert await ask(member, node.address, b"hi", max_reply_bytes=2) == b"hi"
        assert stalled[0].cancelled()
    finally:
        for dial in dials:
            dial.cancel()
        await asyncio.gather(*dials, return_exceptions=True)


@pytest.mark.parametrize("is_member", [True, False])
async def test_large_reply_is_being_sent_until_it_has_arrived(world, is_member):
    async def answer(_peer, _request):
        return LARGE

    node = await world.start_node(answer, limits=Limits(**PATIENT), is_member=lambda peer: is_member)
    outsider = await world.connect_outsider(node)
    stream = await open_request(outsider, 1, b"x")
    await stream.send().finish()
    await eventually(lambda: any(map(node.is_sending, node.statistics().routes)))
    assert len(await stream.recv().read_to_end(2 * len(LARGE))) == HEADER.size + len(LARGE)
    await eventually(lambda: not any(map(node.is_sending, node.statistics().routes)))
    assert node.statistics().num_connections == 1


@pytest.mark.parametrize("num_further", [0, 1])
async def test_established_guest_keeps_its_connection_while_strangers_connect(world, num_further):
    guest = await world.start_node()
    limits = Limits(max_connections=3, max_guest_connections=num_further, **PATIENT)
    node = await world.start_node(limits=limits, is_member=lambda peer: False, is_established=guest.address.id.__eq__)
    strangers = [await world.start_node() for _ in range(5)]
    for peer in (guest, *strangers):
        assert await ask(peer, node.address, b"hi", max_reply_bytes=2) == b"hi"
    assert set(node.statistics().routes) == {peer.address.id for peer in (guest, *strangers[-2 - num_further :])}


@pytest.mark.parametrize("is_member", [True, False])
async def test_large_reply_may_take_longer_than_a_request(world, is_member):
    limits = Limits(**PATIENT)

    async def handler(_peer, _request):
        object.__setattr__(limits, "receive_timeout_s", 0.01)  # The request has had enough time to arrive.
        return LARGE

    node = await world.start_node(handler, limits=limits, is_member=lambda peer: is_member)
    outsider = await world.connect_outsider(node)
    stream = await open_request(outsider, 1, b"x")
    await stream.send().finish()
    await stream.recv().read_exact(HEADER.size)
    await asyncio.sleep(0.2)
    assert await stream.recv().read_exact(len(LARGE)) == LARGE
