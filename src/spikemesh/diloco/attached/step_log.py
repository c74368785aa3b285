"""Collect what the user passes to `Swarm.log` between two steps."""

from __future__ import annotations

import math
import time
from typing import NamedTuple

from torch import Tensor

DEVICE_READ_PERIOD_S = 1.0
"""Reading a loss from a GPU waits for that GPU, so it is done at most this often."""


class LoggedStep(NamedTuple):
    loss: float | None
    num_tokens: int
    spike_rate: None = None


class StepLog:
    """The latest loss, if the user logs one, and the number of tokens since the last step."""

    def __init__(self) -> None:
        self.loss: float | Tensor | None = None
        self.num_tokens = 0
        self._host_loss: float | None = None
        self._next_read_s = -math.inf

    def take_report(self) -> LoggedStep:
        """Return the report of the step that has just been taken."""
        if isinstance(self.loss, Tensor) and not self.loss.is_cpu:
            if time.monotonic() >= self._next_read_s:
                self._host_loss = float(self.loss)
                self._next_read_s = time.monotonic() + DEVICE_READ_PERIOD_S
        elif self.loss is not None:
            self._host_loss = float(self.loss)
        report = LoggedStep(loss=self._host_loss, num_tokens=self.num_tokens)
        self.num_tokens = 0
        return report
