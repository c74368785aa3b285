"""The bounded slots at which requests of others are answered; what every transport's serving side shares."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from spikemesh.transport.base import Counts, Handler, Kind, Limits, nobody
from spikemesh.transport.slots import Slots

log = logging.getLogger("spikemesh.transport")


class Room:
    """So many slots in all and per peer. Who finds none waits for one."""

    def __init__(self, most: int, most_per_peer: int, counts: Counts) -> None:
        self._slots, self._most_per_peer, self._counts = Slots(most), most_per_peer, counts
        self._per_peer: dict[bytes, asyncio.Semaphore] = {}
        self._num_at: Counter[bytes] = Counter()
        self.num_taken = 0

    @asynccontextmanager
    async def slot(self, peer: bytes) -> AsyncIterator[None]:
        """Holds a slot for this peer. Its own limit comes first, so it queues behind itself."""
        own = self._per_peer.setdefault(peer, asyncio.Semaphore(self._most_per_peer))
        self._num_at[peer] += 1
        try:
            async with own, self._slots.slot(counts=self._counts(peer)):
                self.num_taken += 1
                try:
                    yield
                finally:
                    self.num_taken -= 1
        finally:
            self._num_at[peer] -= 1
            if not self._num_at[peer]:
                del self._num_at[peer], self._per_peer[peer]


class Desk:
    """Answers requests. A slot in `answering` is for whoever has said what he wants; to say something long takes one
    in `reading` first, so who says it slowly keeps nobody with a short request waiting."""

    def __init__(self, handler: Handler, limits: Limits, counts: Counts = nobody) -> None:
        self._handler, self._limits = handler, limits
        self.reading, self.answering = (
            Room(limits.max_requests, limits.max_requests_per_peer, counts) for _ in range(2)
        )

    async def answer(self, peer: bytes, request: bytes) -> tuple[Kind, bytes]:
        """The handler's reply, or ``FAILED`` with nothing: the cause stays in this node's log."""
        try:
            async with asyncio.timeout(self._limits.answer_timeout_s):
                reply = await self._handler(peer, request)
            return Kind.REPLY, bytes(reply)
        except Exception:
            log.exception("no answer for peer %s to a request of %d bytes", peer.hex()[:10], len(request))
            return Kind.FAILED, b""
