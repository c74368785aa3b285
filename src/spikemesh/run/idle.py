"""Decide whether other programs are using the machine: its GPU by default, and with `--only-idle` also its CPU.

Activity that needs little of either, such as typing, browsing or playing a video, is not detected.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from spikemesh.utils.system.activity import CpuMeter, GpuMeter

SAMPLE_PERIOD_S = 5.0
"""The interval over which the load is averaged."""

BUSY_CORES = min(max(0.5, 0.1 * (os.cpu_count() or 1)), 1.5)
"""The load, in cores, above which the machine is busy.

An unused Windows desktop takes a few percent of all cores, and a game may use only two of them.
"""

BUSY_GPU = 0.15
STILL_BUSY_GPU = 0.1
"""The loads above which the GPU becomes busy and stays so. A game's load falls with the clock once training stops."""
NUM_BUSY_SAMPLES = 2
"""A load must last for this many samples in a row, which the opening of a window or a web page does not."""

QUIET_S = 60.0
"""How long the load must stay low before the machine counts as idle again."""

HOLD_PERIOD_S = 60.0
HOLD_S = 2.0
"""How often and how long training holds still to measure the GPU. The driver averages over up to a second."""


class IdleDetector:
    """Samples the load at most once per `SAMPLE_PERIOD_S`, however often it is queried. It is thread-safe.

    Args:
        cpu: Measures the CPU, if training yields to its other users.
        gpu: The same for the GPU that the node trains on.
    """

    def __init__(self, cpu: CpuMeter | None, gpu: GpuMeter | None, now_s: Callable[[], float] = time.monotonic) -> None:
        self._cpu = cpu
        self._gpu = gpu
        self._now_s = now_s
        self._lock = threading.Lock()
        self._sampled_at_s = now_s()
        self._gpu_sampled_at_s = now_s()
        self._num_busy_samples = 0
        self._busy_until_s = {"GPU": -math.inf, "CPU": -math.inf}

    def find_busy_part(self) -> str | None:
        """Return "GPU" or "CPU" if that was busy within the last `QUIET_S`, and otherwise None."""
        with self._lock:
            now_s = self._now_s()
            elapsed_s = now_s - self._sampled_at_s
            if elapsed_s >= SAMPLE_PERIOD_S:
                self._sampled_at_s = now_s
                self._sample_gpu(is_still=now_s < max(self._busy_until_s.values()))
                if self._cpu is not None and self._cpu.measure_s() > BUSY_CORES * elapsed_s:
                    self._busy_until_s["CPU"] = now_s + QUIET_S
            return next((part for part, until_s in self._busy_until_s.items() if now_s < until_s), None)

    def hold_still_if_due(self, sleep: Callable[[float], None] = time.sleep, *, is_urgent: bool = False) -> None:
        """Call this between two passes. If the driver measures only the GPU's total load, wait to see what remains.

        Args:
            is_urgent: Whether there is a sign of another program, such as slower steps.
        """
        period_s = 2 * SAMPLE_PERIOD_S if is_urgent else HOLD_PERIOD_S
        if self._gpu is None or self._now_s() - self._gpu_sampled_at_s < period_s:
            return
        if self._gpu.measure_total() is None:
            return
        for _ in range(NUM_BUSY_SAMPLES):
            sleep(HOLD_S)
            with self._lock:
                self._sample_gpu(is_still=True)
                if not self._num_busy_samples:
                    return

    def _sample_gpu(self, *, is_still: bool) -> None:
        if self._gpu is None:
            return
        load = self._gpu.measure_others()
        if load is None and is_still:
            load = self._gpu.measure_total()
        if load is None:
            return
        now_s = self._now_s()
        self._gpu_sampled_at_s = now_s
        limit = STILL_BUSY_GPU if now_s < self._busy_until_s["GPU"] else BUSY_GPU
        self._num_busy_samples = self._num_busy_samples + 1 if load > limit else 0
        if self._num_busy_samples >= NUM_BUSY_SAMPLES:
            self._busy_until_s["GPU"] = now_s + QUIET_S
