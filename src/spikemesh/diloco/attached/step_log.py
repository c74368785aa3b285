"""Collect what the user passes to `Swarm.log` between two steps."""

from __future__ import annotations

import math
import time

from torch import Tensor

from spikemesh.diloco.outer.result import StepReport

DEVICE_READ_PERIOD_S = 1.0
"""Reading a loss from a GPU waits for that GPU, so it is done at most this often."""


class StepLog:
    """The latest loss, if the user logs one, and the number of tokens since the last step."""

    def __init__(self) -> None:
        self.num_tokens = 0
        self._loss: float | None = None
        self._next_read_s = -math.inf

    def record_loss(self, loss: float | Tensor) -> None:
        """Read the loss now, or ignore it. A tensor cannot be kept, because a CUDA graph reuses its memory."""
        if isinstance(loss, Tensor) and not loss.is_cpu:
            if time.monotonic() < self._next_read_s:
                return
            self._next_read_s = time.monotonic() + DEVICE_READ_PERIOD_S
        self._loss = float(loss.detach() if isinstance(loss, Tensor) else loss)

    def take_report(self) -> StepReport:
        """Return the report of the step that has just been taken."""
        report = StepReport(loss=self._loss, num_tokens=self.num_tokens)
        self.num_tokens = 0
        return report
