"""The server side shared by all transports: concurrency limits for incoming requests, and calls to the handler."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from spikemesh.swarm.transport.base import ActiveMemberCheck, FrameKind, Handler, Limits, no_active_members
from spikemesh.swarm.transport.slots import FairSlots

log = logging.getLogger("spikemesh.swarm.transport")


class PeerSlots:
    """Limits concurrent work both in total and per peer. Each unit of work holds one slot.

    Some slots are reserved for active members, as decided by `is_active_member`. See `FairSlots`.
    """

    def __init__(self, max_total: int, max_per_peer: int, is_active_member: ActiveMemberCheck) -> None:
        self._slots = FairSlots(max_total)
        self._max_per_peer = max_per_peer
        self._is_active_member = is_active_member
        self._per_peer: dict[bytes, asyncio.Semaphore] = {}
        self._num_users: Counter[bytes] = Counter()
        self.num_taken = 0

    @asynccontextmanager
    async def slot(self, peer: bytes) -> AsyncIterator[None]:
        """Wait for a slot and hold it.

        A request first waits for its peer's own limit, and only then joins the queue that all peers share. This keeps
        one peer from filling that queue.
        """
        peer_semaphore = self._per_peer.setdefault(peer, asyncio.Semaphore(self._max_per_peer))
        self._num_users[peer] += 1
        try:
            async with peer_semaphore, self._slots.slot(is_active_member=self._is_active_member(peer)):
                self.num_taken += 1
                try:
                    yield
                finally:
                    self.num_taken -= 1
        finally:
            self._num_users[peer] -= 1
            if not self._num_users[peer]:
                del self._num_users[peer], self._per_peer[peer]


class Dispatcher:
    """Passes incoming requests to the handler and holds the slots that limit their concurrency.

    A large request (over 64 KiB) holds one of the `read_slots` while it is received and handled, which bounds memory
    use. Every request, large or small, takes one of the `handler_slots` once it has been received completely. A peer
    that uploads slowly therefore occupies no handler slot and cannot delay small requests.
    """

    def __init__(
        self, handler: Handler, limits: Limits, is_active_member: ActiveMemberCheck = no_active_members
    ) -> None:
        self._handler = handler
        self._limits = limits
        self.read_slots = PeerSlots(limits.max_requests, limits.max_requests_per_peer, is_active_member)
        self.handler_slots = PeerSlots(limits.max_requests, limits.max_requests_per_peer, is_active_member)

    async def dispatch(self, peer: bytes, request: bytes) -> tuple[FrameKind, bytes]:
        """Return `(REPLY, reply)`, or `(FAILED, b"")` if the handler fails. The error is only logged locally."""
        try:
            async with asyncio.timeout(self._limits.handler_timeout_s):
                reply = await self._handler(peer, request)
            return FrameKind.REPLY, bytes(reply)
        except Exception:
            log.exception("failed to handle a request from peer %s (%d bytes)", peer.hex()[:10], len(request))
            return FrameKind.FAILED, b""
