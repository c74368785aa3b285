"""A stand-in for a fast GPU, which computes nothing, but keeps the time at which its queue of work would be empty.

The host's share of each operation is real: a launch runs Python for `LAUNCH_S`, and then calls torch, which lets
another thread take the interpreter lock. The card's share is estimated. It does its work in order and one piece at a
time, so it stands idle whenever a launch comes late. The host sleeps while it waits for the card.
"""

from __future__ import annotations

import time

import numpy as np
import torch
from torch import Tensor

from spikemesh.diloco.staging import PIECE_ELEMENTS

LAUNCH_S = 15e-6
"""The host's time for one launch. The launches of a step of `1b` then take 36 ms."""
BUS_BYTES_PER_S = 12e9
"""PCIe 3.0 with 16 lanes and pinned memory. Most fast cards have a bus that is twice as fast."""
MEMORY_BYTES_PER_S = 500e9
"""Half of the specified bandwidth of an RTX 4090."""
WEIGHT_SCALE = 0.01


class SimulatedCard:
    """The card's queue.

    Attributes:
        computing_s: The time so far in which it has computed steps and losses. All other time counts as waiting.
        bus_bytes: The bytes so far that it has exchanged with main memory.
        noise: What each copy to main memory yields, in place of trained weights.
    """

    def __init__(self) -> None:
        self.computing_s = 0.0
        self.bus_bytes = 0
        self.noise = np.random.default_rng(1).normal(0, WEIGHT_SCALE, PIECE_ELEMENTS).astype(np.float32)
        self._end_s = 0.0
        self._scalar = torch.zeros(())

    def launch(self, duration_s: float) -> float:
        """Queue work of this duration, and return the time at which it will be done."""
        launched_s = time.perf_counter() + LAUNCH_S
        while time.perf_counter() < launched_s:
            pass
        self._scalar.neg_()
        self._end_s = max(self._end_s, time.perf_counter()) + duration_s
        return self._end_s

    def compute(self, duration_s: float, num_launches: int) -> None:
        """Launch equally long kernels that take `duration_s` together, and wait for the last."""
        for _ in range(num_launches):
            self.launch(duration_s / num_launches)
        self.computing_s += duration_s
        sleep_until(self._end_s)

    def move_over_bus(self, num_bytes: int) -> float:
        self.bus_bytes += num_bytes
        return self.launch(num_bytes / BUS_BYTES_PER_S)

    def move_in_memory(self, num_bytes: int) -> float:
        return self.launch(num_bytes / MEMORY_BYTES_PER_S)


class SimulatedBuffer:
    """Replaces `StagingBuffer`. The host fills and empties it as usual."""

    def __init__(self, card: SimulatedCard, like: Tensor) -> None:
        self._card = card
        self._copied_s = 0.0
        self.values = card.noise.copy()

    def send_to(self, piece: Tensor, *, add: bool) -> None:
        self._card.move_over_bus(piece.nbytes)
        if add:
            self._card.move_in_memory(3 * piece.nbytes)
        self._record_event()

    def receive_from(self, piece: Tensor) -> None:
        self._card.move_over_bus(piece.nbytes)
        self._record_event()

    def _record_event(self) -> None:
        self._copied_s = self._card.launch(0.0)

    def wait(self) -> None:
        sleep_until(self._copied_s)


def sleep_until(time_s: float) -> None:
    remaining_s = time_s - time.perf_counter()
    if remaining_s > 0:
        time.sleep(remaining_s)
