"""How fast bytes leave: the limit holds over any time, and nobody who has little to say waits for long."""

from __future__ import annotations

import asyncio

import pytest
from tests.hang import HANG_S

from spikemesh.node import BucketCalls
from spikemesh.node.clock import inline
from spikemesh.sim import run_virtually
from spikemesh.transport.base import HEADER, Kind
from spikemesh.transport.connection import write_frame
from spikemesh.transport.rate_limit import BURST_S, LEAST_MBIT, STEP_BYTES, Pace, check_max_mbit

MBIT_BYTES = 125_000
LONG = bytes(1 << 20)


class Line:
    """Where pieces end up, each with its time."""

    def __init__(self):
        self.pieces = []
        self.data = b""

    async def write_all(self, data):
        self.pieces.append((asyncio.get_running_loop().time(), len(data)))
        self.data += data

    async def finish(self):
        self.finished_s = asyncio.get_running_loop().time()


async def send(pace, line, body):
    async with pace.turn(len(body)):
        await write_frame(line, Kind.REPLY, body, pace)


def test_the_limit_holds_over_any_time():
    async def story():
        pace, line = Pace.of_mbit(1), Line()
        await asyncio.sleep(100)  # a silence is not saved up
        await asyncio.gather(*(send(pace, line, bytes(n)) for n in (0, 10, 300_000, 40_000, 1_000_000)))
        assert sum(size for _, size in line.pieces) == 5 * HEADER.size + 1_340_010
        for first, (start_s, _) in enumerate(line.pieces):
            sent_bytes = 0
            for time_s, size in line.pieces[first:]:
                sent_bytes += size
                assert sent_bytes <= MBIT_BYTES * (time_s - start_s + BURST_S) + STEP_BYTES + HEADER.size
        assert line.pieces[-1][0] - 100 == pytest.approx(1_340_010 / MBIT_BYTES, abs=BURST_S + 0.1)

    run_virtually(story())


def test_long_messages_go_one_after_the_other_and_short_ones_between():
    """Side by side, all long ones would come too late to be of use."""

    async def story():
        pace, lines, short = Pace.of_mbit(LEAST_MBIT), [Line() for _ in range(3)], Line()
        sending = [asyncio.ensure_future(send(pace, line, LONG)) for line in lines]
        await asyncio.sleep(5)
        await send(pace, short, b"x" * 1000)
        assert short.finished_s < 6
        await asyncio.gather(*sending)
        one_s = len(LONG) / (LEAST_MBIT * MBIT_BYTES)
        assert [line.finished_s for line in lines] == pytest.approx([one_s, 2 * one_s, 3 * one_s], abs=1)
        assert lines[0].data == HEADER.pack(Kind.REPLY, len(LONG)) + LONG

    run_virtually(story())


def test_without_a_limit_nothing_waits():
    async def story():
        line = Line()
        await send(Pace.of_mbit(0), line, LONG)
        assert line.pieces == [(0, HEADER.size + len(LONG))]

    run_virtually(story())


def test_what_is_put_into_a_bucket_counts_too():
    class Objects:
        def put(self, name, data):
            written.append((asyncio.get_running_loop().time(), name))

    async def story():
        calls = BucketCalls(Objects(), inline, Pace.of_mbit(1))
        await calls.put("a", LONG)
        await calls.put("b", b"")
        assert written == [(pytest.approx(len(LONG) / MBIT_BYTES, abs=2 * BURST_S), name) for name in "ab"]

    written = []
    run_virtually(story())


@pytest.mark.parametrize("mbit", [-1, 0.1, float("nan"), float("inf")])
def test_what_is_no_limit(mbit):
    with pytest.raises(ValueError, match=r"0 for no limit, or at least 0\.5"):
        check_max_mbit(mbit)


def test_peers_understand_who_sends_slowly(p2p_world, run):
    """A request and a reply of many pieces, with a wait before each; the link is not taken for dead meanwhile."""

    async def scenario(world):
        a, b = await world.node(pace=Pace(2e6)), await world.node(pace=Pace(2e6))
        message = world.rng.randbytes(1 << 20)
        for _ in range(2):
            reply = await a.request(b.address, message, timeout_s=HANG_S, max_reply_bytes=len(message))
            assert reply == message
        assert a.statistics().num_connections_opened == 1

    run(p2p_world, scenario)
