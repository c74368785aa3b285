"""Measure how fast a worker trains."""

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
        self._steps_per_s = deque[float](maxlen=THROUGHPUT_WINDOW)

    def record_round(self, *, num_steps: int, num_tokens: int, num_bytes: int, duration_s: float) -> None:
        """Record a round, or the rest of one that was resumed."""
        if num_steps and duration_s > 0:
            self._tokens_per_s.append(num_tokens / duration_s)
            self._bytes_per_s.append(num_bytes / duration_s)
            self._steps_per_s.append(num_steps / duration_s)

    @property
    def tokens_per_s(self) -> float:
        """The median throughput, or 0 before the first round has ended."""
        return median_high(self._tokens_per_s) if self._tokens_per_s else 0.0

    @property
    def bytes_per_s(self) -> float:
        """The same in bytes of text. It stays 0 if the training loop reports no bytes."""
        return median_high(self._bytes_per_s) if self._bytes_per_s else 0.0

    def estimate_remaining_s(self, num_steps: int) -> float | None:
        """Return the estimated duration of `num_steps` steps, or None if no round has been recorded yet."""
        return num_steps / median_high(self._steps_per_s) if self._steps_per_s else None
