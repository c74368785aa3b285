"""Limit a node's upload rate with a token bucket. One limit covers both uploads to peers and uploads to storage."""

from __future__ import annotations

import asyncio
import math

MIN_MBIT = 0.5
"""The lowest allowed limit in Mbit/s. At lower rates, peers would time out while downloading from this node."""

STEP_BYTES = 16 << 10
"""Bytes sent at a time under a rate limit. At 1 Mbit/s, one step occupies the link for 0.13 s."""

BURST_S = 0.25
"""After a pause, up to this many seconds' worth of bytes may be sent at once."""


def check_max_mbit(mbit: float) -> None:
    """Raise `ValueError` unless `mbit` is a valid upload limit in Mbit/s (0 means unlimited)."""
    if mbit and not MIN_MBIT <= mbit < math.inf:
        raise ValueError(
            f"expected 0 (unlimited) or at least {MIN_MBIT} Mbit/s, got {mbit:g}. At a lower rate, peers time out "
            "before an update arrives."
        )


class RateLimiter:
    """Limits the rate of message bytes. QUIC overhead and retransmissions add a few percent to the actual traffic."""

    def __init__(self, bytes_per_s: float = math.inf) -> None:
        self.bytes_per_s = bytes_per_s
        self._ready_at_s = -math.inf  # When the rate will have paid for all bytes so far, on the event loop's clock.

    @classmethod
    def from_mbit(cls, mbit: float) -> RateLimiter:
        """Create a limiter from a rate in Mbit/s, where 0 means unlimited."""
        return cls(mbit * 1e6 / 8 if mbit else math.inf)

    @property
    def is_limited(self) -> bool:
        return self.bytes_per_s < math.inf

    async def acquire(self, num_bytes: int) -> None:
        """Wait until `num_bytes` may be sent. Callers are served in order."""
        if self.is_limited:
            now_s = asyncio.get_running_loop().time()
            self._ready_at_s = max(self._ready_at_s, now_s - BURST_S) + num_bytes / self.bytes_per_s
            await asyncio.sleep(self._ready_at_s - now_s)

    async def acquire_in_steps(self, num_bytes: int) -> None:
        """Wait until `num_bytes` may be sent, for a large upload that cannot be split, such as one to object storage.

        The bandwidth is reserved in small steps, so that other senders can take their turns between the steps.
        """
        if not self.is_limited:
            return
        for start in range(0, num_bytes, STEP_BYTES):
            await self.acquire(min(STEP_BYTES, num_bytes - start))
