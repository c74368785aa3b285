"""The server side of a transport: it calls the node's request handler, and limits what incoming requests can use.

Anyone can connect under any number of peer IDs, so the limits must hold against floods without locking out members.
A peer is named by its public key.

This module only defines the limits, and keeps them in the transport's one `Dispatcher`. `Connection` in connection.py
applies them: its `_serve_member` and `_serve_non_member` take the permits and charge the memory for each request.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any
from weakref import WeakValueDictionary

from spikemesh.swarm.transport.base import FrameKind, Handler, Limits, MemberCheck, assume_member
from spikemesh.swarm.transport.semaphore import FairSemaphore

log = logging.getLogger("spikemesh.swarm.transport")


class PeerSemaphore:
    """Limits concurrent work both in total and per peer. Each unit of work holds one permit.

    A third of the permits is reserved for members, as decided by `is_member`, and another third for non-members.
    `FairSemaphore` calls the two groups those with and without *priority*, but serves both on the same terms.
    """

    def __init__(self, max_total: int, max_per_peer: int, is_member: MemberCheck) -> None:
        self._permits = FairSemaphore(max_total)
        self._max_per_peer = max_per_peer
        self._is_member = is_member
        # An entry vanishes when no request holds or awaits its semaphore, so a flood of peer IDs leaves nothing behind.
        self._per_peer: WeakValueDictionary[bytes, asyncio.Semaphore] = WeakValueDictionary()
        self.num_taken = 0

    @asynccontextmanager
    async def hold(self, peer: bytes) -> AsyncIterator[None]:
        """Wait for a permit and hold it.

        A request first waits for its peer's own limit, and only then joins the queue that all peers share. This keeps
        one peer from filling that queue.
        """
        peer_semaphore = self._per_peer.setdefault(peer, asyncio.Semaphore(self._max_per_peer))
        async with peer_semaphore, self._permits.hold(has_priority=self._is_member(peer)):
            self.num_taken += 1
            try:
                yield
            finally:
                self.num_taken -= 1


class MemoryBudget:
    """Bounds the memory of requests in progress by canceling some of them.

    Nobody waits for memory, because a peer that never finishes its request or never reads the reply could then block
    everyone else. The peer that holds the most loses its newest request instead. A new peer's greeting, which shows its
    invite, is small, so it gets through.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._held: dict[bytes, dict[asyncio.Task[Any], int]] = {}  # By peer, and then by request, oldest first.
        self.num_bytes = 0

    def charge(self, peer: bytes, task: asyncio.Task[Any], num_bytes: int) -> None:
        """Count `num_bytes` more for the request that `task` serves. This may cancel `task` itself."""
        requests = self._held.setdefault(peer, {})
        requests[task] = requests.get(task, 0) + num_bytes
        self.num_bytes += num_bytes
        while self.num_bytes > self._max_bytes:
            greediest = max(self._held, key=lambda other: sum(self._held[other].values()))
            newest = next(reversed(self._held[greediest]))
            self.release(greediest, newest)
            newest.cancel()

    def release(self, peer: bytes, task: asyncio.Task[Any]) -> None:
        """Stop counting a request. Do nothing if it is not counted."""
        requests = self._held.get(peer, {})
        self.num_bytes -= requests.pop(task, 0)
        if not requests:
            self._held.pop(peer, None)


class Dispatcher:
    """Passes incoming requests to the handler, and keeps the limits that all connections share.

    `dispatch` itself takes no permit. Its caller holds the following for each request:

    | while                 | for a member                               | for a non-member                |
    |-----------------------|--------------------------------------------|---------------------------------|
    | the request arrives   | a receive permit, if it is over 64 KiB     | memory                          |
    | the handler runs      | that permit, if any, and a handler permit  | memory and a handler permit     |
    | the reply is sent     | the same permits                           | memory, also for the reply      |

    A slow upload holds no handler permit, so it cannot delay small requests. A non-member holds no permit while bytes
    travel in either direction. Slow strangers could otherwise hold all of the non-members' permits, and so lock out
    members too, who count as non-members until their greeting has been handled.

    Attributes:
        handler: None until the transport has been started.
        receive_permits: Bound the memory of members' large requests, which stay unread until they have a permit.
        handler_permits: Bound the number of handlers that run at once.
        non_member_memory: Bounds the bytes of non-members' requests and of the replies to them.
    """

    def __init__(self, handler: Handler | None, limits: Limits, is_member: MemberCheck = assume_member) -> None:
        self.handler = handler
        self._limits = limits
        self.is_member = is_member
        self.non_member_memory = MemoryBudget(limits.max_non_member_bytes)
        self.receive_permits = PeerSemaphore(limits.max_requests, limits.max_requests_per_peer, is_member)
        self.handler_permits = PeerSemaphore(limits.max_requests, limits.max_requests_per_peer, is_member)
        self._num_large_replies = Counter[bytes]()

    @contextmanager
    def track_large_reply(self, peer: bytes) -> Iterator[None]:
        """Make `is_sending(peer)` true for the duration of the block."""
        self._num_large_replies[peer] += 1
        try:
            yield
        finally:
            self._num_large_replies[peer] -= 1
            if not self._num_large_replies[peer]:
                del self._num_large_replies[peer]

    def is_sending(self, peer: bytes) -> bool:
        return peer in self._num_large_replies

    async def dispatch(self, peer: bytes, request: bytes) -> tuple[FrameKind, bytes]:
        """Return `(REPLY, reply)`, or `(FAILED, b"")` if the handler fails. The error is only logged locally."""
        if self.handler is None:
            return FrameKind.STARTING, b""
        try:
            async with asyncio.timeout(self._limits.handler_timeout_s):
                reply = await self.handler(peer, request)
            return FrameKind.REPLY, bytes(reply)
        except Exception:
            log.exception("failed to handle a request from peer %s (%d bytes)", peer.hex()[:10], len(request))
            return FrameKind.FAILED, b""
