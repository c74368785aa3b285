"""Choose how many batches a guest combines in one step. This needs no node, so the emulator uses it too.

The run's batch suits one worker. A swarm trains on more tokens in the same time, so larger steps suit it better, and
they need the optimizer less often. The trainer multiplies the learning rate by the square root of the number of
batches, which keeps the size of an update the same for the same tokens (Malladi et al. 2022).
"""

from __future__ import annotations

import math

MIN_ROUND_STEPS = 16
"""A guest combines batches only while about this many steps remain in a round, two for each of eight fragments."""

MAX_BATCHES = 8
"""No more batches are independent, because later ones continue their texts (`INTERLEAVE_STEPS`)."""


class StepSizer:
    """Follows a guest's speed from round to round.

    Attributes:
        num_batches: The batches for each step of the current round.
    """

    def __init__(self) -> None:
        self.num_batches = 1
        self._round_batches = 0
        self._last_round_batches = 0

    def count_step(self) -> None:
        self._round_batches += self.num_batches

    def end_round(self, num_workers: int) -> None:
        """Choose `num_batches` for the next round."""
        # One round can be much longer than the others, such as that in which the guest has waited for a slot.
        round_batches = min(self._round_batches, self._last_round_batches)
        self._last_round_batches = self._round_batches
        self._round_batches = 0
        limit = min(MAX_BATCHES, math.sqrt(num_workers), round_batches / MIN_ROUND_STEPS)
        self.num_batches = max(1, round(limit))
