"""Peers that are not members cannot take the members' share of a transport's permits, upload or memory."""

from __future__ import annotations

import asyncio
import contextlib

import pytest
from iroh.iroh_ffi import IrohError

from spikemesh.swarm.transport import Limits, RateLimiter, p2p
from spikemesh.swarm.transport.base import HEADER, FrameKind
from testbed.hang import HANG_S
from tests.swarm.transport.test_hostile_peers import bind_raw_endpoint, connect_raw

pytestmark = pytest.mark.long

LARGE = bytes(2 << 20)
"""More than QUIC buffers for a stream that nobody reads."""
PATIENT = {"receive_timeout_s": 10 * HANG_S, "idle_timeout_s": 10 * HANG_S}


@contextlib.asynccontextmanager
async def connect_outsider(node):
    raw = await bind_raw_endpoint()
    try:
        yield await connect_raw(raw, node.address)
    finally:
        await raw.close()


async def open_request(connection, num_bytes, body):
    stream = await connection.open_bi()
    await stream.send().write_all(HEADER.pack(FrameKind.REQUEST, num_bytes) + body)
    return stream


@pytest.mark.parametrize("limiter", [None, 1e9], ids=["unlimited", "limited"])
@pytest.mark.parametrize("is_invited", [True, False])
def test_unread_replies_do_not_lock_out_a_newcomer(p2p_world, run, eventually, limiter, is_invited):
    """Case N4. The newcomer counts as a member, if at all, only once its greeting has been handled."""

    async def scenario(world):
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
        async with connect_outsider(node) as outsider:
            streams = [await open_request(outsider, 1, b"x") for _ in range(2)]
            for stream in streams:
                await stream.send().finish()
            await eventually(lambda: len(requests) == 2)
            newcomer = await world.start_node()
            assert await newcomer.request(node.address, b"hello", timeout_s=HANG_S, max_reply_bytes=9) == b"welcome"
            assert await newcomer.request(node.address, b"get", timeout_s=HANG_S, max_reply_bytes=len(LARGE)) == LARGE

    run(p2p_world, scenario)


def test_outsiders_requests_share_one_memory_budget(p2p_world, run, eventually):
    """Case N9. The outsider announces far more than the budget. A smaller request still gets through."""

    async def scenario(world):
        limits = Limits(**PATIENT)
        node = await world.start_node(limits=limits, is_member=lambda peer: False)
        async with connect_outsider(node) as outsider:
            streams = [await open_request(outsider, 4 << 20, b"x") for _ in range(64)]
            resets = [asyncio.ensure_future(stream.send().stopped()) for stream in streams]
            try:
                await eventually(lambda: sum(not reset.done() for reset in resets) <= 16)
                follower = await world.start_node()
                assert await follower.request(node.address, LARGE, timeout_s=HANG_S, max_reply_bytes=4 << 20) == LARGE
            finally:
                for reset in resets:
                    reset.cancel()

    run(p2p_world, scenario)


@pytest.mark.parametrize("channel", ["one-way stream", "datagram"])
def test_data_that_nobody_would_read_closes_the_connection(p2p_world, run, channel):
    async def scenario(world):
        node = await world.start_node(limits=Limits(**PATIENT))
        async with connect_outsider(node) as outsider:
            with contextlib.suppress(IrohError):
                if channel == "datagram":
                    outsider.send_datagram(b"x")
                else:
                    stream = await outsider.open_uni()
                    await stream.write_all(b"x")
            assert "unexpected" in await outsider.closed()

    run(p2p_world, scenario)


def test_outsiders_request_with_trailing_bytes_is_dropped(p2p_world, run):
    async def scenario(world):
        node = await world.start_node(limits=Limits(**PATIENT), is_member=lambda peer: False)
        async with connect_outsider(node) as outsider:
            stream = await open_request(outsider, 1, b"x and more")
            with pytest.raises(IrohError):
                await stream.recv().read_exact(1)

    run(p2p_world, scenario)


def test_handshakes_that_never_end_give_way_to_a_new_one(p2p_world, run, eventually, monkeypatch):
    accept_connection = p2p.accept_connection
    stalled = []

    async def stall_the_first_two(*arguments):
        if len(stalled) < 2:
            stalled.append(asyncio.current_task())
            await asyncio.Event().wait()
        return await accept_connection(*arguments)

    async def scenario(world):
        node = await world.start_node(limits=Limits(max_connections=2, **PATIENT))
        outsider = await bind_raw_endpoint()
        dials = [asyncio.ensure_future(connect_raw(outsider, node.address)) for _ in range(2)]
        try:
            await eventually(lambda: len(stalled) == 2)
            member = await world.start_node()
            assert await member.request(node.address, b"hi", timeout_s=HANG_S, max_reply_bytes=2) == b"hi"
            assert stalled[0].cancelled()
        finally:
            for dial in dials:
                dial.cancel()
            await asyncio.gather(*dials, return_exceptions=True)
            await outsider.close()

    monkeypatch.setattr(p2p, "accept_connection", stall_the_first_two)
    run(p2p_world, scenario)


def test_large_reply_to_an_outsider_is_being_sent_until_it_has_arrived(p2p_world, run, eventually):
    async def answer(_peer, _request):
        return LARGE

    async def scenario(world):
        node = await world.start_node(answer, limits=Limits(**PATIENT), is_member=lambda peer: False)
        async with connect_outsider(node) as outsider:
            stream = await open_request(outsider, 1, b"x")
            await stream.send().finish()
            await eventually(lambda: any(map(node.is_sending, node.statistics().routes)))
            assert len(await stream.recv().read_to_end(2 * len(LARGE))) == HEADER.size + len(LARGE)
            await eventually(lambda: not any(map(node.is_sending, node.statistics().routes)))
            assert node.statistics().num_connections == 1

    run(p2p_world, scenario)


def test_established_guest_keeps_its_connection_while_strangers_connect(p2p_world, run):
    async def scenario(world):
        guest = await world.start_node()
        limits = Limits(max_connections=3, **PATIENT)
        node = await world.start_node(
            limits=limits, is_member=lambda peer: False, is_established=guest.address.id.__eq__
        )
        strangers = [await world.start_node() for _ in range(5)]
        for peer in (guest, *strangers):
            assert await peer.request(node.address, b"hi", timeout_s=HANG_S, max_reply_bytes=2) == b"hi"
        assert set(node.statistics().routes) == {peer.address.id for peer in (guest, *strangers[-2:])}

    run(p2p_world, scenario)


@pytest.mark.parametrize("is_member", [True, False])
def test_large_reply_may_take_longer_than_a_request(p2p_world, run, is_member):
    async def scenario(world):
        limits = Limits(**PATIENT)

        async def handler(_peer, _request):
            object.__setattr__(limits, "receive_timeout_s", 0.01)  # The request has had enough time to arrive.
            return LARGE

        node = await world.start_node(handler, limits=limits, is_member=lambda peer: is_member)
        async with connect_outsider(node) as outsider:
            stream = await open_request(outsider, 1, b"x")
            await stream.send().finish()
            await stream.recv().read_exact(HEADER.size)
            await asyncio.sleep(0.2)
            assert await stream.recv().read_exact(len(LARGE)) == LARGE

    run(p2p_world, scenario)
