"""Measure how fast a worker trains, and how fast the whole swarm does."""

from __future__ import annotations

from collections import deque
from statistics import median_high

THROUGHPUT_WINDOW = 9
"""Number of recent rounds over which throughput is measured."""


class ThroughputMeter:
    """Measures training speed as the median of recent rounds, so that suspending the computer does not skew it."""

    def __init__(self) -> None:
        self._tokens_per_s = deque[float](maxlen=THROUGHPUT_WINDOW)
        self._bytes_per_s = deque[float](maxlen=THROUGHPUT_WINDOW)
        self._own_tokens = deque[int](maxlen=THROUGHPUT_WINDOW)
        self._other_tokens = deque[int](maxlen=THROUGHPUT_WINDOW)

    def record_round(self, *, num_tokens: int, num_bytes: int, num_other_tokens: int, duration_s: float) -> None:
        """Record a round, or the rest of a resumed one. The other workers published `num_other_tokens` meanwhile."""
        if num_tokens and duration_s > 0:
            self._tokens_per_s.append(num_tokens / duration_s)
            self._bytes_per_s.append(num_bytes / duration_s)
            self._own_tokens.append(num_tokens)
            self._other_tokens.append(num_other_tokens)

    @property
    def tokens_per_s(self) -> float:
        """The median throughput, or 0 before the first round has ended."""
        return median_high(self._tokens_per_s) if self._tokens_per_s else 0.0

    @property
    def bytes_per_s(self) -> float:
        """The same in bytes of text. It stays 0 if the training loop reports no bytes."""
        return median_high(self._bytes_per_s) if self._bytes_per_s else 0.0

    def estimate_remaining_s(self, num_tokens: int) -> float | None:
        """Return how long the swarm needs for `num_tokens`, or None if no round has been recorded yet."""
        if not self._other_tokens:
            return None
        # These are sums and not medians, because a slower worker publishes nothing during most rounds of this one.
        # They are taken over copies, because the loop's thread may be recording a round.
        speedup = 1 + sum(self._other_tokens.copy()) / sum(self._own_tokens.copy())
        return num_tokens / (speedup * self.tokens_per_s)
