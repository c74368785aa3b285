"""Tests of the `Transport` contract, run against every implementation."""

from __future__ import annotations

import asyncio
from dataclasses import fields

import pytest

from spikemesh.errors import PeerUnreachable
from spikemesh.swarm.transport import Limits, PeerAddress
from tests.swarm.transport.world import ask, eventually, never_reply

BIG_BYTES = 10 << 20

pytestmark = pytest.mark.parametrize("transport_kind", ["memory", pytest.param("p2p", marks=pytest.mark.long)])


def now_s():
    """Return the loop's time. Only virtual time is exact, so timing is asserted only for the in-memory transport."""
    return asyncio.get_running_loop().time()


async def test_handler_receives_requester_id(world):
    async def handler(peer, request):
        return peer + request

    a = await world.start_node()
    b = await world.start_node(handler)
    reply = await ask(a, b.address, b"hello", max_reply_bytes=100)
    assert reply == a.address.id + b"hello"


async def test_ten_megabytes_both_ways(world):
    a = await world.start_node()
    b = await world.start_node()
    message = world.rng.randbytes(BIG_BYTES)
    assert await ask(a, b.address, message, max_reply_bytes=BIG_BYTES) == message


async def test_requests_to_several_peers_run_concurrently(world):
    waiting = 0
    all_here = asyncio.Event()

    async def handler(_peer, request):
        nonlocal waiting
        waiting += 1
        if waiting == 6:
            all_here.set()
        await all_here.wait()
        return request

    a = await world.start_node()
    others = [await world.start_node(handler) for _ in range(3)]
    requests = [ask(a, other.address, bytes([n]), max_reply_bytes=1) for n in range(2) for other in others]
    assert await asyncio.gather(*requests) == [bytes([n]) for n in range(2) for _ in others]


async def test_concurrent_requests_get_matching_replies(world):
    a = await world.start_node()
    b = await world.start_node()
    messages = [world.rng.randbytes(n) for n in range(300)]
    requests = [ask(a, b.address, message, max_reply_bytes=300) for message in messages]
    assert await asyncio.gather(*requests) == messages


async def test_both_sides_dial_at_once(world):
    a = await world.start_node()
    b = await world.start_node()
    requests = [ask(x, y.address, x.address.id, max_reply_bytes=32) for x, y in [(a, b), (b, a)] * 10]
    assert await asyncio.gather(*requests) == [a.address.id, b.address.id] * 10


async def test_oversized_reply_is_rejected_and_next_request_succeeds(world):
    a = await world.start_node()
    b = await world.start_node()
    with pytest.raises(PeerUnreachable, match="a reply of 1000 bytes, but the limit is 999"):
        await ask(a, b.address, bytes(1000), max_reply_bytes=999)
    assert await ask(a, b.address, bytes(1000), max_reply_bytes=1000) == bytes(1000)


@pytest.mark.parametrize("excess_bytes", [1, BIG_BYTES])
async def test_oversized_request_never_reaches_handler(world, excess_bytes):
    request_sizes = []

    async def handler(_peer, request):
        request_sizes.append(len(request))
        return b"ok"

    a = await world.start_node()
    b = await world.start_node(handler, limits=Limits(max_request_bytes=1000))
    with pytest.raises(PeerUnreachable, match="accepts at most 1000 bytes"):
        await ask(a, b.address, bytes(1000 + excess_bytes))
    assert await ask(a, b.address, bytes(1000)) == b"ok"
    assert request_sizes == [1000]


async def test_handler_error_is_not_leaked_to_peer(world, caplog):
    async def handler(_peer, request):
        if request == b"bad":
            raise RuntimeError("secret path /home/someone")
        return request

    a = await world.start_node()
    b = await world.start_node(handler)
    with pytest.raises(PeerUnreachable, match="failed to handle the request") as raised:
        await ask(a, b.address, b"bad")
    assert "secret" not in str(raised.value)
    assert await ask(a, b.address, b"good") == b"good"
    assert "secret path" in caplog.text


async def test_request_to_silent_peer_times_out_on_time(world):
    a = await world.start_node()
    b = await world.start_node(never_reply)
    start_s = now_s()
    for _ in range(10):  # Retry, because a stall of a third of the timeout makes the connection look dead.
        with pytest.raises(PeerUnreachable) as raised:
            await ask(a, b.address, b"anyone?", timeout_s=0.3)
        if "stopped responding" not in str(raised.value):
            break
    raised.match(r"within 0\.3 s")
    assert now_s() - start_s == pytest.approx(0.3) or world.kind == "p2p"
    await eventually(lambda: b.statistics().num_requests_open == 0)


async def test_unknown_peer(world):
    a = await world.start_node()
    gone = await world.start_node()
    address = gone.address
    await gone.close()
    for peer in (address, PeerAddress(id=bytes([2] * 32), addresses=("127.0.0.1:9",)), PeerAddress(id=address.id)):
        start_s = now_s()
        with pytest.raises(PeerUnreachable):
            await ask(a, peer, b"hello", timeout_s=0.5)
        assert now_s() - start_s <= 0.5 or world.kind == "p2p"


@pytest.mark.parametrize("peer_id", [b"\xff" * 32, b"\x02" + bytes(31)])
async def test_invalid_addresses_are_unreachable(world, peer_id):
    a = await world.start_node()
    with pytest.raises(PeerUnreachable):
        await ask(a, PeerAddress(id=peer_id, addresses=("no:where", "1.2.3.4:99999")), b"", timeout_s=0.5)
    with pytest.raises(PeerUnreachable):
        await ask(a, a.address, b"myself", timeout_s=0.5)


async def test_close_fails_pending_requests_on_both_sides(world):
    a = await world.start_node()
    b = await world.start_node(never_reply)
    c = await world.start_node()
    requests = [asyncio.ensure_future(ask(x, b.address, b"")) for x in (a, c)]
    await eventually(lambda: b.statistics().num_requests_open == 2)
    await a.close()
    with pytest.raises(PeerUnreachable, match="transport was closed"):
        await requests[0]
    await eventually(lambda: b.statistics().num_requests_open == 1)
    await b.close()
    with pytest.raises(PeerUnreachable) as raised:
        await requests[1]
    assert "did not reply within" not in str(raised.value)  # The peer announced the close, so it is no timeout.
    with pytest.raises(PeerUnreachable, match="not open"):
        await ask(a, b.address, b"", timeout_s=1)
    await a.close()


async def test_canceled_request_leaks_no_tasks(world):
    cancelled = 0

    async def handler(peer, request):
        nonlocal cancelled
        try:
            return await never_reply(peer, request)
        except asyncio.CancelledError:
            cancelled += 1
            raise

    a = await world.start_node()
    b = await world.start_node(handler)
    first = asyncio.ensure_future(ask(a, b.address, b""))
    await eventually(lambda: b.statistics().num_requests_open == 1)  # The connection is established.
    first.cancel()
    await asyncio.gather(first, return_exceptions=True)
    await eventually(lambda: cancelled == 1 and b.statistics().num_requests_open == 0)
    num_tasks = len(asyncio.all_tasks())
    requests = [asyncio.ensure_future(ask(a, b.address, b"x")) for _ in range(8)]
    await eventually(lambda: b.statistics().num_requests_open == 8)
    for one in requests:
        one.cancel()
    assert all(isinstance(e, asyncio.CancelledError) for e in await asyncio.gather(*requests, return_exceptions=True))
    await eventually(lambda: cancelled == 9 and b.statistics().num_requests_open == 0)
    await eventually(lambda: len(asyncio.all_tasks()) <= num_tasks)


async def test_concurrency_is_limited_per_peer_and_in_total(world):
    now = peak = 0
    gate = asyncio.Event()

    async def handler(_peer, request):
        nonlocal now, peak
        now += 1
        peak = max(peak, now)
        await gate.wait()
        now -= 1
        return request

    limits = Limits(max_requests=4, max_requests_per_peer=2)  # One permit is reserved for contributors.
    b = await world.start_node(handler, limits=limits)
    a = await world.start_node()
    c = await world.start_node()
    requests = [asyncio.ensure_future(ask(a, b.address, b"a")) for _ in range(6)]
    await eventually(lambda: now == 2)
    requests += [asyncio.ensure_future(ask(c, b.address, b"c")) for _ in range(6)]
    await eventually(lambda: now == 3)
    gate.set()
    assert await asyncio.gather(*requests) == [b"a"] * 6 + [b"c"] * 6
    assert peak == 3


async def test_hanging_handler_times_out(world):
    a = await world.start_node()
    b = await world.start_node(never_reply, limits=Limits(handler_timeout_s=0.1))
    with pytest.raises(PeerUnreachable, match="failed to handle"):
        await ask(a, b.address, b"")


async def test_counters_are_monotonic(world):
    def numbers(value):
        pairs = [(f.name, getattr(value, f.name)) for f in fields(value)]
        return {n: v for n, v in pairs if isinstance(v, int) and n not in ("num_connections", "num_requests_open")}

    a = await world.start_node()
    b = await world.start_node()
    before = [x.statistics() for x in (a, b)]
    for n in range(5):
        await ask(a, b.address, bytes(1000 * n), max_reply_bytes=10_000)
        if n == 3:
            with pytest.raises(PeerUnreachable):
                await ask(a, b.address, bytes(9), max_reply_bytes=1)
        after = [x.statistics() for x in (a, b)]
        for old, new in zip(before, after, strict=True):
            assert all(numbers(new)[k] >= v for k, v in numbers(old).items())
        before = after
    assert before[0].wire_sent_bytes > 10_000 < before[1].wire_received_bytes
    await a.close()
    assert a.statistics().wire_sent_bytes >= before[0].wire_sent_bytes


async def test_invalid_arguments_raise_value_error(world):
    a = await world.start_node()
    with pytest.raises(ValueError, match="started only once"):
        await a.start(never_reply)
    with pytest.raises(ValueError, match="32-byte"):
        PeerAddress(id=b"short")
