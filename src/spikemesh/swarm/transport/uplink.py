"""Write messages to peers, and share a limited upload rate between members and non-members.

Each `Connection` sends its requests and replies through the transport's one `Uplink`, as *frames*: a header with the
kind and the length, and then the body. Under a rate limit, a frame is written in *steps* of 16 KiB.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from typing import Any

from spikemesh.swarm.transport.base import HEADER, SMALL_MESSAGE_BYTES, FrameKind, MemberCheck, assume_member
from spikemesh.swarm.transport.inflight import retrieve_exception
from spikemesh.swarm.transport.rate_limit import STEP_BYTES, RateLimiter

MAX_IO_BYTES = 4 << 20
"""The maximum number of bytes passed between Python and iroh in one call."""

NON_MEMBER_SHARE = 0.25
"""The most that all non-members together get of a limited rate, while a large message is being sent to a member."""

STALL_S = 1.0
"""A message loses its turn if the peer has not taken one step of it after this long."""


class Uplink:
    """Sends the frames of all connections through one `RateLimiter`.

    Under a limit, large messages (over 64 KiB) are sent one after another: each holds a lock, its *turn*. If they
    shared the bandwidth, each would take longer, and all of them could time out. Members and non-members have separate
    turns, so a member never waits for a non-member to read.
    """

    def __init__(self, limiter: RateLimiter, is_member: MemberCheck = assume_member) -> None:
        self._limiter = limiter
        self._is_member = is_member
        self._member_turn = asyncio.Lock()
        self._non_member_turn = asyncio.Lock()
        self._non_member_step = asyncio.Lock()

    async def write_frame(
        self, stream: Any, peer_id: bytes, kind: FrameKind, body: bytes, on_send: Callable[[], None] = lambda: None
    ) -> None:
        """Write one frame at the permitted rate and finish the stream. `on_send` is called before each piece."""
        if self._limiter.is_limited:
            await self._write_limited(stream, peer_id, kind, body, on_send)
        else:
            for piece in _split_frame(kind, body, MAX_IO_BYTES):
                on_send()
                await stream.write_all(piece)
        await stream.finish()

    async def _write_limited(
        self, stream: Any, peer_id: bytes, kind: FrameKind, body: bytes, on_send: Callable[[], None]
    ) -> None:
        is_small = len(body) <= SMALL_MESSAGE_BYTES
        # Our own small requests always have priority. We decide how many we send, and one may be the first message
        # to a peer that we do not know as a member yet.
        has_priority = self._is_member(peer_id) or (is_small and kind is FrameKind.REQUEST)
        turn = self._member_turn if has_priority else self._non_member_turn
        pieces = _split_frame(kind, body, STEP_BYTES)
        write: asyncio.Future[None] | None = None
        try:
            while True:
                async with nullcontext() if is_small else turn:
                    for piece in pieces:
                        await self._acquire(len(piece), has_priority=has_priority)
                        on_send()
                        write = asyncio.ensure_future(stream.write_all(piece))
                        write.add_done_callback(retrieve_exception)
                        await asyncio.wait({write}, timeout=STALL_S)
                        if not write.done():
                            break
                        write.result()
                    else:
                        return
                await write  # The peer is not reading, so other messages have their turns in the meantime.
        finally:
            if write is not None:
                write.cancel()

    async def _acquire(self, num_bytes: int, *, has_priority: bool) -> None:
        if has_priority:
            await self._limiter.acquire(num_bytes)
            return
        # However many non-members there are, they have only one step in the limiter's queue.
        async with self._non_member_step:
            if self._member_turn.locked():
                # Pause so that the step's own time is only `NON_MEMBER_SHARE` of the pause and the step together.
                step_s = num_bytes / self._limiter.bytes_per_s
                await asyncio.sleep(step_s / NON_MEMBER_SHARE - step_s)
            await self._limiter.acquire(num_bytes)


def _split_frame(kind: FrameKind, body: bytes, piece_bytes: int) -> Iterator[bytes]:
    yield HEADER.pack(kind, len(body)) + body[:piece_bytes]
    for start in range(piece_bytes, len(body), piece_bytes):
        yield body[start : start + piece_bytes]
