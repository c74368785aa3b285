"""Whether others use this machine, as far as its processors tell.

Linux says how long its processors have worked for whom. What is taken off that is this program's own work, and all that
gives way to others (nice): a backup, or another volunteer's node. A mouse that moves or a film that the graphics card
plays cost the processors next to nothing, and are not seen.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from spikemesh.node import Clock

SAMPLE_PERIOD_S = 10.0
"""Of which the mean is taken."""

BUSY_CORES = 0.25
"""More than that, and somebody uses the machine. What a desktop does by itself takes a tenth of a processor."""

QUIET_S = 60.0
"""So long nobody has used it before it counts as idle."""

STAT, TASKS = Path("/proc/stat"), Path("/proc/self/task")


def check_idle_supported(only_idle: bool) -> bool:
    """`is_wanted` itself. `ValueError` where nobody can tell whether the machine is idle."""
    if only_idle and not STAT.is_file():
        raise ValueError(
            "this system does not say what its processors do (/proc/stat, which only Linux has), so nobody knows when "
            "it is idle. Name --hours instead"
        )
    return only_idle


def read_other_cpu_s() -> float:
    """Processor seconds since the machine started that went to other programs, but for those that give way."""
    user, _nice, system, _idle, _waiting, irq, soft_irq, *_ = map(int, STAT.read_text().split("\n", 1)[0].split()[1:])
    own = 0
    for task in TASKS.iterdir():
        with suppress(OSError):  # a thread may end just now
            fields = (task / "stat").read_text().rpartition(")")[2].split()
            own += int(fields[12]) + (int(fields[11]) if int(fields[16]) <= 0 else 0)
    return (user + system + irq + soft_irq - own) / os.sysconf("SC_CLK_TCK")


class IdleDetector:
    """Looks at most every ten seconds, however often it is asked."""

    def __init__(self, clock: Clock, read_cpu_s: Callable[[], float] = read_other_cpu_s) -> None:
        self._clock, self._read_cpu_s = clock, read_cpu_s
        self._sampled_at_s, self._cpu_s = clock.monotonic_s(), read_cpu_s()
        self._busy_until_s = -math.inf

    def is_busy(self) -> bool:
        """Whether others use the machine, or did a minute ago. Nobody knows before the first ten seconds are over."""
        now_s = self._clock.monotonic_s()
        if (elapsed_s := now_s - self._sampled_at_s) >= SAMPLE_PERIOD_S:
            cpu_s = self._read_cpu_s()
            if cpu_s - self._cpu_s > BUSY_CORES * elapsed_s:
                self._busy_until_s = now_s + QUIET_S
            self._sampled_at_s, self._cpu_s = now_s, cpu_s
        return now_s < self._busy_until_s
