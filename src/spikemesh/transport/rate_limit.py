"""How fast this node sends: a token bucket in front of the two places where bytes leave, streams and buckets."""

from __future__ import annotations

import asyncio
import math
from contextlib import AbstractAsyncContextManager, nullcontext

from spikemesh.transport.base import SHORT_BYTES

LEAST_MBIT = 0.5
"""With less, others give up on a part of a delta (1 MiB) before they have it."""

STEP_BYTES = 16 << 10
"""What leaves at once: 0.13 s of a line of 1 Mbit/s, in which nothing else gets through."""

BURST_S = 0.25
"""So much of a silence may be made up for."""


def check_max_mbit(mbit: float) -> float:
    """`mbit` itself if it is a limit on what is sent in a second; 0 is none."""
    if mbit and not LEAST_MBIT <= mbit < math.inf:
        raise ValueError(
            f"expected 0 for no limit, or at least {LEAST_MBIT} Mbit/s, got {mbit:g}: what is sent more slowly comes "
            "too late to be of use to anybody"
        )
    return mbit


class Pace:
    """Counts messages. What QUIC says beside them, and says again where it was lost, is a few percent more."""

    def __init__(self, bytes_per_s: float = math.inf) -> None:
        self._bytes_per_s, self._free_s = bytes_per_s, -math.inf
        self._long = asyncio.Lock()

    @classmethod
    def of_mbit(cls, mbit: float) -> Pace:
        """0 is no limit."""
        return cls(mbit * 1e6 / 8 if mbit else math.inf)

    @property
    def is_limited(self) -> bool:
        return self._bytes_per_s < math.inf

    def turn(self, num_bytes: int) -> AbstractAsyncContextManager[None]:
        """Hold it while a message of this length is sent. Long ones side by side would all come too late."""
        return self._long if self.is_limited and num_bytes > SHORT_BYTES else nullcontext()

    async def step(self, num_bytes: int) -> None:
        """Returns when so many bytes may leave, in the order in which it is called."""
        if self.is_limited:
            now_s = asyncio.get_running_loop().time()
            self._free_s = max(self._free_s, now_s - BURST_S) + num_bytes / self._bytes_per_s
            await asyncio.sleep(self._free_s - now_s)

    async def whole(self, num_bytes: int) -> None:
        """The same for what leaves in one call, perhaps for minutes: it takes no turn, so others get in between."""
        for start in range(0, num_bytes if self.is_limited else 0, STEP_BYTES):
            await self.step(min(STEP_BYTES, num_bytes - start))
