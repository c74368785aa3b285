"""The number of steps per round. It is fixed, or grows if publishing is slow, as with `sync_every="auto"`.

A round is published in the background while the loop trains the next one. The loop has to wait if publishing takes
longer than the fraction `MAX_LAG` of a round, so within its limits the length is

    num_steps = (publishing time / step time) / MAX_LAG
"""

from __future__ import annotations

import math
import statistics
from collections import deque

MAX_LAG = 0.25
"""The fraction of a round that the loop may train while the previous round is being published.

The outer step overshoots on purpose, by its momentum, and relies on the next round to correct that. Its result must
therefore reach the model early in that round.
"""

MAX_AUTO_STEPS = 500
"""The round length of DiLoCo (Douillard et al. 2023). Longer rounds cost loss."""

HARMLESS_PUBLISHING_S = 0.5
"""Faster publishing does not lengthen rounds. A script that takes only seconds would otherwise get very few of them."""

NUM_STEP_TIMES = 49
NUM_PUBLISHING_TIMES = 3
"""The medians are taken over this many recent steps and rounds."""


class RoundLength:
    """The shortest round during which the loop need not wait for publishing. Medians make it ignore single delays.

    Args:
        min_steps: The length of the first round, and of the shortest.
        is_fixed: Whether all rounds have that length.

    Attributes:
        num_steps: The length of the current round.
    """

    def __init__(self, min_steps: int, *, is_fixed: bool = True) -> None:
        self.num_steps = min_steps
        self._min_steps = min_steps
        self._max_steps = min_steps if is_fixed else max(min_steps, MAX_AUTO_STEPS)
        self._step_start_s: float | None = None
        self._step_times_s: deque[float] = deque(maxlen=NUM_STEP_TIMES)
        self._publishing_times_s: deque[float] = deque(maxlen=NUM_PUBLISHING_TIMES)

    @property
    def max_lag_steps(self) -> int:
        """How many steps the loop may take while the previous round is being published."""
        return int(MAX_LAG * self.num_steps)

    @property
    def publishing_s(self) -> float:
        """How long the end of a round usually takes."""
        return statistics.median_low(self._publishing_times_s or [0.0])

    @property
    def training_s(self) -> float:
        """How long the steps of a round usually take, without any waits."""
        return self.num_steps * self._step_s

    @property
    def _step_s(self) -> float:
        step_times_s = self._step_times_s.copy()  # The loop's thread may be adding one.
        return statistics.median(step_times_s or [0.0])

    def start_step(self, time_s: float) -> None:
        """Note that spikemesh returns control to the loop."""
        self._step_start_s = time_s

    def end_step(self, time_s: float) -> None:
        if self._step_start_s is not None:
            self._step_times_s.append(time_s - self._step_start_s)

    def record_publishing(self, duration_s: float) -> None:
        """Note the local work that a round's end has taken, without waiting for other nodes. Update `num_steps`."""
        self._publishing_times_s.append(duration_s)
        step_s = self._step_s
        if step_s > 0:
            lag_steps = self.publishing_s / step_s if self.publishing_s > HARMLESS_PUBLISHING_S else 0.0
            self.num_steps = max(self._min_steps, min(math.ceil(lag_steps / MAX_LAG), self._max_steps))
