"""Tests of `RateLimiter`: the limit holds in every time window, and small messages are not delayed by large ones."""

from __future__ import annotations

import asyncio

import pytest

from spikemesh.swarm.clock import run_inline
from spikemesh.swarm.sync.bucket.client import BucketClient
from spikemesh.swarm.transport.base import HEADER, FrameKind
from spikemesh.swarm.transport.rate_limit import BURST_S, MIN_MBIT, STEP_BYTES, RateLimiter, check_max_mbit
from spikemesh.swarm.transport.uplink import NON_MEMBER_SHARE, STALL_S, Uplink
from tests.swarm.transport.world import ask

MBIT_BYTES = 125_000
LONG = bytes(1 << 20)


class RecordingStream:
    """A fake send stream that records the time and size of each write."""

    def __init__(self):
        self.pieces = []
        self.data = b""

    async def write_all(self, data):
        self.pieces.append((asyncio.get_running_loop().time(), len(data)))
        self.data += data

    async def finish(self):
        self.finished_s = asyncio.get_running_loop().time()


class UnreadStream:
    async def write_all(self, data):
        await asyncio.Event().wait()


def make_uplink(mbit):
    return Uplink(RateLimiter.from_mbit(mbit), lambda peer: peer == b"member")


async def send(uplink, stream, body, peer=b"member", kind=FrameKind.REPLY):
    await uplink.write_frame(stream, peer, kind, body)


async def test_limit_holds_in_every_time_window():
    uplink = make_uplink(1)
    stream = RecordingStream()
    await asyncio.sleep(100)  # Idle time must not accumulate as credit.
    await asyncio.gather(*(send(uplink, stream, bytes(n)) for n in (0, 10, 300_000, 40_000, 1_000_000)))
    assert sum(size for _, size in stream.pieces) == 5 * HEADER.size + 1_340_010
    for first, (start_s, _) in enumerate(stream.pieces):
        sent_bytes = 0
        for time_s, size in stream.pieces[first:]:
            sent_bytes += size
            assert sent_bytes <= MBIT_BYTES * (time_s - start_s + BURST_S) + STEP_BYTES + HEADER.size
    assert stream.pieces[-1][0] - 100 == pytest.approx(1_340_010 / MBIT_BYTES, abs=BURST_S + 0.1)


async def test_large_messages_are_serialized_and_small_ones_interleave():
    """If large messages shared the bandwidth, all of them could time out."""
    uplink = make_uplink(MIN_MBIT)
    streams = [RecordingStream() for _ in range(3)]
    short = RecordingStream()
    sending = [asyncio.ensure_future(send(uplink, stream, LONG)) for stream in streams]
    await asyncio.sleep(5)
    await send(uplink, short, b"x" * 1000)
    assert short.finished_s < 6
    await asyncio.gather(*sending)
    one_s = len(LONG) / (MIN_MBIT * MBIT_BYTES)
    assert [stream.finished_s for stream in streams] == pytest.approx([one_s, 2 * one_s, 3 * one_s], abs=1)
    assert streams[0].data == HEADER.pack(FrameKind.REPLY, len(LONG)) + LONG


@pytest.mark.parametrize("num_bytes", [STEP_BYTES, len(LONG)])
async def test_non_members_get_their_share_of_the_rate_and_no_more(num_bytes):
    uplink = make_uplink(1)
    member = RecordingStream()
    others = RecordingStream()
    flood = [asyncio.ensure_future(send(uplink, others, bytes(num_bytes), bytes([n]))) for n in range(100)]
    await send(uplink, member, LONG)
    share = len(others.data) / (len(others.data) + len(member.data))
    assert NON_MEMBER_SHARE / 2 < share < NON_MEMBER_SHARE + 0.02
    for task in flood:
        task.cancel()


@pytest.mark.parametrize("kind", [FrameKind.REQUEST, FrameKind.REPLY])
@pytest.mark.parametrize("peer", [b"member", b"follower"])
async def test_peer_that_does_not_read_loses_its_turn(kind, peer):
    uplink = make_uplink(1)
    stream = RecordingStream()
    stalled = asyncio.ensure_future(send(uplink, UnreadStream(), LONG, b"attacker", kind))
    await asyncio.sleep(0)
    await send(uplink, stream, LONG, peer)
    assert stream.finished_s < len(LONG) / MBIT_BYTES + (0 if peer == b"member" else STALL_S) + BURST_S
    stalled.cancel()


async def test_unlimited_rate_never_waits():
    stream = RecordingStream()
    await send(make_uplink(0), stream, LONG)
    assert stream.pieces == [(0, HEADER.size + len(LONG))]


async def test_bucket_uploads_are_limited():
    class Objects:
        url = "in memory"

        def put(self, name, data):
            written.append((asyncio.get_running_loop().time(), name))

    written = []
    client = BucketClient(Objects(), run_inline, RateLimiter.from_mbit(1))
    await client.put("a", LONG)
    await client.put("b", b"")
    assert written == [(pytest.approx(len(LONG) / MBIT_BYTES, abs=2 * BURST_S), name) for name in "ab"]


@pytest.mark.parametrize("mbit", [-1, 0.1, float("nan"), float("inf")])
def test_invalid_limits_are_rejected(mbit):
    with pytest.raises(ValueError, match=r"0 \(unlimited\) or at least 0\.5"):
        check_max_mbit(mbit)


@pytest.mark.long
async def test_rate_limited_peers_stay_connected(world):
    """The pauses between the pieces of a message must not make the connection look dead."""
    a = await world.start_node(limiter=RateLimiter(2e6))
    b = await world.start_node(limiter=RateLimiter(2e6))
    message = world.rng.randbytes(1 << 20)
    for _ in range(2):
        reply = await ask(a, b.address, message, max_reply_bytes=len(message))
        assert reply == message
    assert a.statistics().num_connections_opened == 1
