"""Detect whether other programs are using the CPU, for `--only-idle`. This works only on Linux.

The load is the total CPU time in `/proc/stat`, minus the time of this process. The load also excludes low-priority
(niced) processes, such as a backup or another spikemesh node. Activity that needs almost no CPU, such as moving the
mouse or playing a video on the GPU, is not detected.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from spikemesh.swarm.clock import Clock

SAMPLE_PERIOD_S = 10.0
"""The interval over which the load is averaged."""

BUSY_CORES = 0.25
"""The load, in cores, above which the machine is busy. An unused desktop takes about 0.1 cores."""

QUIET_S = 60.0
"""How long the load must stay low before the machine counts as idle again."""

STAT = Path("/proc/stat")
TASKS = Path("/proc/self/task")


def check_idle_supported(only_idle: bool) -> bool:
    """Return `only_idle`, or raise `ValueError` if it is true on a system without idle detection."""
    if only_idle and not STAT.is_file():
        raise ValueError(
            "idle detection needs /proc/stat, which only Linux provides. Train during fixed hours instead (--hours).",
        )
    return only_idle


def read_other_cpu_s() -> float:
    """Return the CPU seconds that other programs have used since boot, without the user-mode time of niced ones."""
    user, _nice, system, _idle, _waiting, irq, soft_irq, *_ = map(int, STAT.read_text().split("\n", 1)[0].split()[1:])
    own = 0  # Like the values above, this is in clock ticks.
    for task in TASKS.iterdir():
        with suppress(OSError):  # The thread may have exited since it was listed.
            # The line is "id (name) state ...", and the name may contain anything. proc(5) numbers the fields from 1,
            # so those after the name start at 3.
            fields = dict(enumerate((task / "stat").read_text().rpartition(")")[2].split(), start=3))
            thread_user = int(fields[14])
            thread_system = int(fields[15])
            is_niced = int(fields[19]) > 0
            own += thread_system
            if not is_niced:  # A niced thread's user time is in `_nice`, which the total below already omits.
                own += thread_user
    return (user + system + irq + soft_irq - own) / os.sysconf("SC_CLK_TCK")


class IdleDetector:
    """Samples the CPU load at most once per `SAMPLE_PERIOD_S`, however often it is queried."""

    def __init__(self, clock: Clock, read_cpu_s: Callable[[], float] = read_other_cpu_s) -> None:
        self._clock = clock
        self._read_cpu_s = read_cpu_s
        self._sampled_at_s = clock.monotonic_s()
        self._cpu_s = read_cpu_s()
        self._busy_until_s = -math.inf

    def is_busy(self) -> bool:
        """Return whether the machine was busy within the last `QUIET_S`. False until the first sample."""
        now_s = self._clock.monotonic_s()
        if (elapsed_s := now_s - self._sampled_at_s) >= SAMPLE_PERIOD_S:
            cpu_s = self._read_cpu_s()
            if cpu_s - self._cpu_s > BUSY_CORES * elapsed_s:
                self._busy_until_s = now_s + QUIET_S
            self._sampled_at_s = now_s
            self._cpu_s = cpu_s
        return now_s < self._busy_until_s
