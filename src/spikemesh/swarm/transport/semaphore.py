"""A semaphore that shares its capacity fairly between peers with priority, usually members, and all others.

A node uses one for each kind of work that peers can cause, such as handling requests or downloading deltas.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class FairSemaphore:
    """Limits concurrent work for peers to `num_permits`. Each unit of work holds one permit.

    A third of the permits is reserved for peers with priority. Without this reserve, an attacker could take every
    permit by connecting under many new peer IDs. Another third is reserved for the others, so that nodes without an
    invite are still served. The remaining permits are first come, first served.
    """

    def __init__(self, num_permits: int) -> None:
        self._num_permits = num_permits
        self._num_reserved = num_permits // 3
        self._num_taken = {True: 0, False: 0}  # This and `_waiting` are keyed by `has_priority`.
        self._waiting: dict[bool, deque[asyncio.Future[None]]] = {True: deque(), False: deque()}

    def is_available(self, *, has_priority: bool) -> bool:
        """Return whether a peer with, or without, priority can take a permit now."""
        reserved_for_others = max(0, self._num_reserved - self._num_taken[not has_priority])
        return sum(self._num_taken.values()) + reserved_for_others < self._num_permits

    def acquire_nowait(self, *, has_priority: bool) -> None:
        """Take a permit without waiting. The caller must check `is_available` first, and call `release` when done."""
        self._num_taken[has_priority] += 1

    def release(self, *, has_priority: bool) -> None:
        """Release a permit, and hand the free permits to waiting tasks."""
        self._num_taken[has_priority] -= 1
        for group, waiting in self._waiting.items():
            while waiting and self.is_available(has_priority=group):
                waiter = waiting.popleft()
                if not waiter.done():
                    self.acquire_nowait(has_priority=group)
                    waiter.set_result(None)

    @asynccontextmanager
    async def hold(self, *, has_priority: bool) -> AsyncIterator[None]:
        """Wait for a permit, in order of arrival, and hold it for the duration of the block."""
        if self.is_available(has_priority=has_priority):
            self.acquire_nowait(has_priority=has_priority)
        else:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting[has_priority].append(waiter)
            try:
                await waiter
            except asyncio.CancelledError:
                if waiter.done() and not waiter.cancelled():  # `release` had already handed this task a permit.
                    self.release(has_priority=has_priority)
                raise
        try:
            yield
        finally:
            self.release(has_priority=has_priority)
