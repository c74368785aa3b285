"""Decide whether other programs are using the machine, for `--only-idle`.

Activity that needs little of the CPU and the GPU, such as typing or playing a video, is not detected.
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

SAMPLE_PERIOD_S = 10.0
"""The interval over which the load is averaged."""

BUSY_CORES = min(max(0.5, 0.1 * (os.cpu_count() or 1)), 1.5)
"""The load, in cores, above which the machine is busy.

An unused Windows desktop takes a few percent of all cores, and a game may use only two of them.
"""

BUSY_GPU = 0.25
"""The GPU's utilization above which the machine is busy. At its lowest clock, drawing a desktop takes a part of it."""

QUIET_S = 60.0
"""How long the load must stay low before the machine counts as idle again."""

HOLD_PERIOD_S = 60.0
HOLD_S = 2.0
"""How often and how long training holds still to measure the GPU. The driver averages over up to a second."""


class IdleDetector:
    """Samples the load at most once per `SAMPLE_PERIOD_S`, however often it is queried. It is thread-safe.

    Args:
        gpu: Measures the GPU that the node trains on, if any.
    """

    def __init__(self, cpu: CpuMeter, gpu: GpuMeter | None, now_s: Callable[[], float] = time.monotonic) -> None:
        self._cpu = cpu
        self._gpu = gpu
        self._now_s = now_s
        self._lock = threading.Lock()
        self._sampled_at_s = now_s()
        self._gpu_sampled_at_s = now_s()
        self._busy_until_s = -math.inf

    def is_busy(self) -> bool:
        """Return whether the machine was busy within the last `QUIET_S`. False until the first sample."""
        with self._lock:
            now_s = self._now_s()
            elapsed_s = now_s - self._sampled_at_s
            if elapsed_s >= SAMPLE_PERIOD_S:
                self._sampled_at_s = now_s
                self._sample_gpu(is_still=now_s < self._busy_until_s)
                if self._cpu.measure_s() > BUSY_CORES * elapsed_s:
                    self._busy_until_s = now_s + QUIET_S
            return now_s < self._busy_until_s

    def hold_still_if_due(self, sleep: Callable[[float], None] = time.sleep) -> None:
        """Call this between two steps. If the driver measures only the GPU's total load, wait to see what remains."""
        if self._gpu is None or self._now_s() - self._gpu_sampled_at_s < HOLD_PERIOD_S:
            return
        if self._gpu.measure_total() is not None:
            sleep(HOLD_S)
            with self._lock:
                self._sample_gpu(is_still=True)

    def _sample_gpu(self, *, is_still: bool) -> None:
        if self._gpu is None:
            return
        load = self._gpu.measure_others()
        if load is None and is_still:
            load = self._gpu.measure_total()
        if load is None:
            return
        self._gpu_sampled_at_s = self._now_s()
        if load > BUSY_GPU:
            self._busy_until_s = self._now_s() + QUIET_S
