"""A semaphore that shares its capacity fairly between active members and all other peers."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class FairSlots:
    """Limits concurrent work for peers to `num_slots`. Neither active members nor other peers can take every slot.

    A third of the slots is reserved for active members. Without this reserve, an attacker could take every slot by
    connecting under many new peer IDs. Another third is reserved for other peers, because a new peer must download
    the model before it can contribute. The remaining slots are first come, first served.
    """

    def __init__(self, num_slots: int) -> None:
        self._num_slots = num_slots
        self._num_reserved = num_slots // 3
        self._num_taken = {True: 0, False: 0}  # This and `_waiting` are keyed by `is_active_member`.
        self._waiting: dict[bool, deque[asyncio.Future[None]]] = {True: deque(), False: deque()}

    def is_available(self, *, is_active_member: bool) -> bool:
        """Return whether an active member, or another peer if `is_active_member` is false, can take a slot now."""
        reserved_for_others = max(0, self._num_reserved - self._num_taken[not is_active_member])
        return sum(self._num_taken.values()) + reserved_for_others < self._num_slots

    def acquire_nowait(self, *, is_active_member: bool) -> None:
        """Take a slot without waiting. The caller must check `is_available` first, and call `release` when done."""
        self._num_taken[is_active_member] += 1

    def release(self, *, is_active_member: bool) -> None:
        """Release a slot, and hand the free slots to waiting tasks."""
        self._num_taken[is_active_member] -= 1
        for group, waiting in self._waiting.items():
            while waiting and self.is_available(is_active_member=group):
                waiter = waiting.popleft()
                if not waiter.done():
                    self.acquire_nowait(is_active_member=group)
                    waiter.set_result(None)

    @asynccontextmanager
    async def slot(self, *, is_active_member: bool) -> AsyncIterator[None]:
        """Wait for a slot, in order of arrival, and hold it for the duration of the block."""
        if self.is_available(is_active_member=is_active_member):
            self.acquire_nowait(is_active_member=is_active_member)
        else:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting[is_active_member].append(waiter)
            try:
                await waiter
            except asyncio.CancelledError:
                if waiter.done() and not waiter.cancelled():
                    self.release(is_active_member=is_active_member)
                raise
        try:
            yield
        finally:
            self.release(is_active_member=is_active_member)
