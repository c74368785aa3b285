"""Tests of the `Transport` contract, run against every implementation."""

from __future__ import annotations

import asyncio
from dataclasses import fields

import pytest

from spikemesh.errors import PeerUnreachable
from spikemesh.swarm.transport import Limits, PeerAddress
from testbed.hang import HANG_S

BIG_BYTES = 10 << 20


async def never_reply(_peer, _request):
    await asyncio.Event().wait()


def now_s():
    """Return the loop's time. Only virtual time is exact, so timing is asserted only for the in-memory transport."""
    return asyncio.get_running_loop().time()


def test_handler_receives_requester_id(world, run):
    async def scenario(world):
        async def handler(peer, request):
            return peer + request

        a = await world.start_node()
        b = await world.start_node(handler)
        reply = await a.request(b.address, b"hello", timeout_s=HANG_S, max_reply_bytes=100)
        assert reply == a.address.id + b"hello"

    run(world, scenario)


def test_empty_messages(world, run):
    async def scenario(world):
        a = await world.start_node()
        b = await world.start_node()
        assert await a.request(b.address, b"", timeout_s=HANG_S, max_reply_bytes=0) == b""

    run(world, scenario)


def test_ten_megabytes_both_ways(world, run):
    async def scenario(world):
        a = await world.start_node()
        b = await world.start_node()
        message = world.rng.randbytes(BIG_BYTES)
        assert await a.request(b.address, message, timeout_s=HANG_S, max_reply_bytes=BIG_BYTES) == message

    run(world, scenario)


def test_requests_to_several_peers_run_concurrently(world, run):
    async def scenario(world):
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
        requests = [
            a.request(other.address, bytes([n]), timeout_s=HANG_S, max_reply_bytes=1)
            for n in range(2)
            for other in others
        ]
        assert await asyncio.gather(*requests) == [bytes([n]) for n in range(2) for _ in others]

    run(world, scenario)


def test_concurrent_requests_get_matching_replies(world, run):
    async def scenario(world):
        a = await world.start_node()
        b = await world.start_node()
        messages = [world.rng.randbytes(n) for n in range(300)]
        requests = [a.request(b.address, message, timeout_s=HANG_S, max_reply_bytes=300) for message in messages]
        assert await asyncio.gather(*requests) == messages

    run(world, scenario)


def test_both_sides_dial_at_once(world, run):
    async def scenario(world):
        a = await world.start_node()
        b = await world.start_node()
        requests = [
            x.request(y.address, x.address.id, timeout_s=HANG_S, max_reply_bytes=32) for x, y in [(a, b), (b, a)] * 10
        ]
        assert await asyncio.gather(*requests) == [a.address.id, b.address.id] * 10

    run(world, scenario)


def test_oversized_reply_is_rejected_and_next_request_succeeds(world, run):
    async def scenario(world):
        a = await world.start_node()
        b = await world.start_node()
        with pytest.raises(PeerUnreachable, match="a reply of 1000 bytes, but the limit is 999"):
            await a.request(b.address, bytes(1000), timeout_s=HANG_S, max_reply_bytes=999)
        assert await a.request(b.address, bytes(1000), timeout_s=HANG_S, max_reply_bytes=1000) == bytes(1000)

    run(world, scenario)


@pytest.mark.parametrize("excess_bytes", [1, BIG_BYTES])
def test_oversized_request_never_reaches_handler(world, run, excess_bytes):
    async def scenario(world):
        request_sizes = []

        async def handler(_peer, request):
            request_sizes.append(len(request))
            return b"ok"

        a = await world.start_node()
        b = await world.start_node(handler, limits=Limits(max_request_bytes=1000))
        with pytest.raises(PeerUnreachable, match="accepts at most 1000 bytes"):
            await a.request(b.address, bytes(1000 + excess_bytes), timeout_s=HANG_S, max_reply_bytes=9)
        assert await a.request(b.address, bytes(1000), timeout_s=HANG_S, max_reply_bytes=9) == b"ok"
        assert request_sizes == [1000]

    run(world, scenario)


def test_handler_error_is_not_leaked_to_peer(world, run, caplog):
    async def scenario(world):
        async def handler(_peer, request):
            if request == b"bad":
                raise RuntimeError("secret path /home/someone")
            return request

        a = await world.start_node()
        b = await world.start_node(handler)
        with pytest.raises(PeerUnreachable, match="failed to handle the request") as raised:
            await a.request(b.address, b"bad", timeout_s=HANG_S, max_reply_bytes=9)
        assert "secret" not in str(raised.value)
        assert await a.request(b.address, b"good", timeout_s=HANG_S, max_reply_bytes=9) == b"good"

    run(world, scenario)
    assert "secret path" in caplog.text


def test_request_to_silent_peer_times_out_on_time(world, run, eventually):
    async def scenario(world):
        a = await world.start_node()
        b = await world.start_node(never_reply)
        start_s = now_s()
        for _ in range(10):  # Retry, because a stall of a third of the timeout makes the connection look dead.
            with pytest.raises(PeerUnreachable) as raised:
                await a.request(b.address, b"anyone?", timeout_s=0.3, max_reply_bytes=9)
            if "stopped responding" not in str(raised.value):
                break
        raised.match(r"within 0\.3 s")
        assert now_s() - start_s == pytest.approx(0.3) or world.kind == "p2p"
        await eventually(lambda: b.statistics().num_requests_open == 0)

    run(world, scenario)


def test_unknown_peer(world, run):
    async def scenario(world):
        a = await world.start_node()
        gone = await world.start_node()
        address = gone.address
        await gone.close()
        for peer in (address, PeerAddress(id=bytes([2] * 32), addresses=("127.0.0.1:9",)), PeerAddress(id=address.id)):
            start_s = now_s()
            with pytest.raises(PeerUnreachable):
                await a.request(peer, b"hello", timeout_s=0.5, max_reply_bytes=9)
            assert now_s() - start_s <= 0.5 or world.kind == "p2p"

    run(world, scenario)


@pytest.mark.parametrize("peer_id", [b"\xff" * 32, b"\x02" + bytes(31)])
def test_invalid_addresses_are_unreachable(world, run, peer_id):
    async def scenario(world):
        a = await world.start_node()
        with pytest.raises(PeerUnreachable):
            await a.request(
                PeerAddress(id=peer_id, addresses=("no:where", "1.2.3.4:99999")),
                b"",
                timeout_s=0.5,
                max_reply_bytes=9,
            )
        with pytest.raises(PeerUnreachable):
            await a.request(a.address, b"myself", timeout_s=0.5, max_reply_bytes=9)

    run(world, scenario)


def test_killed_peer_is_reachable_after_restart(world, run):
    async def scenario(world):
        key = world.make_key()
        a = await world.start_node()
        address, kill = await world.start_killable_peer(key)
        assert await a.request(address, b"1", timeout_s=HANG_S, max_reply_bytes=9) == b"1"
        await kill()
        with pytest.raises(PeerUnreachable):
            await a.request(address, b"2", timeout_s=1, max_reply_bytes=9)
        again, _ = await world.start_killable_peer(key)
        assert again.id == address.id
        assert await a.request(again, b"3", timeout_s=HANG_S, max_reply_bytes=9) == b"3"

    run(world, scenario)


def test_request_fails_if_peer_is_killed_while_handling_it(world, run):
    async def scenario(world):
        a = await world.start_node()
        address, kill = await world.start_killable_peer(world.make_key())
        assert await a.request(address, b"1", timeout_s=HANG_S, max_reply_bytes=9) == b"1"
        requests = asyncio.ensure_future(a.request(address, b"hang", timeout_s=3, max_reply_bytes=9))
        done, _ = await asyncio.wait({requests}, timeout=0.05)
        assert not done
        await kill()
        with pytest.raises(PeerUnreachable):
            await asyncio.wait_for(requests, HANG_S)

    run(world, scenario)


def test_close_fails_pending_requests_on_both_sides(world, run, eventually):
    async def scenario(world):
        a = await world.start_node()
        b = await world.start_node(never_reply)
        c = await world.start_node()
        requests = [
            asyncio.ensure_future(x.request(b.address, b"", timeout_s=HANG_S, max_reply_bytes=9)) for x in (a, c)
        ]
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
            await a.request(b.address, b"", timeout_s=1, max_reply_bytes=9)
        await a.close()

    run(world, scenario)


def test_canceled_request_leaks_no_tasks(world, run, eventually):
    async def scenario(world):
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
        first = asyncio.ensure_future(a.request(b.address, b"", timeout_s=HANG_S, max_reply_bytes=9))
        await eventually(lambda: b.statistics().num_requests_open == 1)  # The connection is established.
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        await eventually(lambda: cancelled == 1 and b.statistics().num_requests_open == 0)
        num_tasks = len(asyncio.all_tasks())
        requests = [
            asyncio.ensure_future(a.request(b.address, b"x", timeout_s=HANG_S, max_reply_bytes=9)) for _ in range(8)
        ]
        await eventually(lambda: b.statistics().num_requests_open == 8)
        for one in requests:
            one.cancel()
        assert all(
            isinstance(e, asyncio.CancelledError) for e in await asyncio.gather(*requests, return_exceptions=True)
        )
        await eventually(lambda: cancelled == 9 and b.statistics().num_requests_open == 0)
        await eventually(lambda: len(asyncio.all_tasks()) <= num_tasks)

    run(world, scenario)


def test_concurrency_is_limited_per_peer_and_in_total(world, run, eventually):
    async def scenario(world):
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
        requests = [
            asyncio.ensure_future(a.request(b.address, b"a", timeout_s=HANG_S, max_reply_bytes=9)) for _ in range(6)
        ]
        await eventually(lambda: now == 2)
        requests += [
            asyncio.ensure_future(c.request(b.address, b"c", timeout_s=HANG_S, max_reply_bytes=9)) for _ in range(6)
        ]
        await eventually(lambda: now == 3)
        gate.set()
        assert await asyncio.gather(*requests) == [b"a"] * 6 + [b"c"] * 6
        assert peak == 3

    run(world, scenario)


def test_hanging_handler_times_out(world, run):
    async def scenario(world):
        a = await world.start_node()
        b = await world.start_node(never_reply, limits=Limits(handler_timeout_s=0.1))
        with pytest.raises(PeerUnreachable, match="failed to handle"):
            await a.request(b.address, b"", timeout_s=HANG_S, max_reply_bytes=9)

    run(world, scenario)


def test_counters_are_monotonic(world, run):
    async def scenario(world):
        def numbers(value):
            pairs = [(f.name, getattr(value, f.name)) for f in fields(value)]
            return {n: v for n, v in pairs if isinstance(v, int) and n not in ("num_connections", "num_requests_open")}

        a = await world.start_node()
        b = await world.start_node()
        before = [x.statistics() for x in (a, b)]
        for n in range(5):
            await a.request(b.address, bytes(1000 * n), timeout_s=HANG_S, max_reply_bytes=10_000)
            if n == 3:
                with pytest.raises(PeerUnreachable):
                    await a.request(b.address, bytes(9), timeout_s=HANG_S, max_reply_bytes=1)
            after = [x.statistics() for x in (a, b)]
            for old, new in zip(before, after, strict=True):
                assert all(numbers(new)[k] >= v for k, v in numbers(old).items())
            before = after
        assert before[0].wire_sent_bytes > 10_000 < before[1].wire_received_bytes
        await a.close()
        assert a.statistics().wire_sent_bytes >= before[0].wire_sent_bytes

    run(world, scenario)


def test_invalid_arguments_raise_value_error(world, run):
    async def scenario(world):
        a = await world.start_node()
        with pytest.raises(ValueError, match="started only once"):
            await a.start(never_reply)
        with pytest.raises(ValueError, match="32-byte"):
            PeerAddress(id=b"short")

    run(world, scenario)
