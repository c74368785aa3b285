"""How much other programs use the CPU and the GPU."""

from __future__ import annotations

import contextlib
import os
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable
from statistics import mean
from typing import Any

import psutil
import pynvml

ASSUMED_CLOCK_SHARE = 0.4
"""Stands in for a clock that the driver does not tell. A video then stays below `BUSY_GPU`, and most games do not."""


class CpuMeter:
    """Measures the CPU time of other programs, except for those with a low priority, such as a backup.

    It subtracts what does not count from the machine's total. Adding up the other processes instead would miss the
    short-lived ones, and those that the user may not inspect.

    Args:
        root_pid: The process that, with all its descendants, makes up this program. The default is this process.
    """

    def __init__(self, root_pid: int | None = None) -> None:
        self._root = psutil.Process(root_pid)
        self._total_s = _read_total_s()
        self._ignored_s = self._read_ignored_s()

    def measure_s(self) -> float:
        """Return the CPU seconds that other programs have used since the last call."""
        total_s = _read_total_s()
        ignored_s = self._read_ignored_s()
        used_s = total_s - self._total_s
        for key, seconds in ignored_s.items():
            used_s -= max(0.0, seconds - self._ignored_s.get(key, 0.0))
        self._total_s = total_s
        self._ignored_s = ignored_s
        return max(0.0, used_s)

    def _read_ignored_s(self) -> dict[int, float]:
        """Return the parts of `_read_total_s` that do not count, by the ID of the process or, on Linux, the thread."""
        processes = [self._root, *self._root.children(recursive=True)]
        if sys.platform != "linux":
            processes += filter(_has_low_priority, psutil.process_iter())
        ignored_s = {}
        for process in processes:
            with contextlib.suppress(psutil.Error, OSError):  # It may have just ended.
                ignored_s.update(_read_process_s(process))
        return ignored_s


def _read_total_s() -> float:
    """Return the CPU time of all programs since boot. Linux leaves out the user time of low-priority threads."""
    times = psutil.cpu_times()
    return float(times.user + times.system)


def _read_process_s(process: Any) -> dict[int, float]:
    if sys.platform != "linux":
        times = process.cpu_times()
        return {process.pid: times.user + times.system}
    seconds = {}
    for thread in process.threads():
        with contextlib.suppress(OSError):
            has_low_priority = os.getpriority(os.PRIO_PROCESS, thread.id) > 0
            seconds[thread.id] = thread.system_time + (0.0 if has_low_priority else thread.user_time)
    return seconds


def _has_low_priority(process: Any) -> bool:
    try:
        priority = process.nice()
    except (psutil.Error, OSError):
        return False
    if sys.platform == "win32":
        return priority in (psutil.BELOW_NORMAL_PRIORITY_CLASS, psutil.IDLE_PRIORITY_CLASS)
    return bool(priority > 0)


class GpuMeter:
    """Measures the load of one GPU, from 0 to 1. A GPU that the driver cannot measure looks unused.

    The load is the share of the time in which the GPU works, times its clock as a share of the highest. At an idle
    card's clock, even a video keeps it working for much of the time.

    The list of a GPU's processes would not do: on Windows, it has every program with a window.

    Args:
        uuid: The GPU's UUID as torch prints it. Its index would depend on `CUDA_VISIBLE_DEVICES`.
        list_own_pids: Returns further processes whose load does not count.
        read_percent: Returns the utilization of a card that is not NVIDIA's, or None if that is unknown.
    """

    def __init__(
        self,
        uuid: str,
        list_own_pids: Callable[[], Iterable[int]] = tuple,
        read_percent: Callable[[], float | None] = lambda: None,
    ) -> None:
        self._list_own_pids = list_own_pids
        self._read_percent = read_percent
        self._handle = None
        self._last_sample_us = 0
        self._knows_own_process = False
        with contextlib.suppress(pynvml.NVMLError):
            pynvml.nvmlInit()
            self._handle = pynvml.nvmlDeviceGetHandleByUUID(f"GPU-{uuid}")

    def measure_free_bytes(self) -> int | None:
        """Return the memory that no program uses, or None if that is unknown."""
        if self._handle is None:
            return None
        try:
            return int(pynvml.nvmlDeviceGetMemoryInfo(self._handle).free)
        except pynvml.NVMLError:
            return None

    def measure_total(self) -> float | None:
        """Return the load of all programs, including this one, in about the last second. None if unknown."""
        if self._handle is None:
            percent = self._read_percent()
            return None if percent is None else self._to_load(percent)
        try:
            return self._to_load(pynvml.nvmlDeviceGetUtilizationRates(self._handle).gpu)
        except pynvml.NVMLError:
            return None

    def _to_load(self, percent: float) -> float:
        clock_share = ASSUMED_CLOCK_SHARE
        if self._handle is not None:
            with contextlib.suppress(pynvml.NVMLError, ZeroDivisionError):
                clock_mhz = pynvml.nvmlDeviceGetClockInfo(self._handle, pynvml.NVML_CLOCK_GRAPHICS)
                clock_share = clock_mhz / pynvml.nvmlDeviceGetMaxClockInfo(self._handle, pynvml.NVML_CLOCK_GRAPHICS)
        return clock_share * percent / 100

    def measure_others(self) -> float | None:
        """Return the load of other programs since the last call, or None if the driver cannot separate it."""
        if self._handle is None:
            return None
        try:
            samples = pynvml.nvmlDeviceGetProcessUtilization(self._handle, self._last_sample_us)
        except pynvml.NVMLError as error:
            if error.value != pynvml.NVML_ERROR_NOT_FOUND:  # That one only says that nothing has used the GPU.
                return None
            samples = []
        percent_by_pid = defaultdict(list)
        for sample in samples:
            if sample.smUtil <= 100:  # Some drivers return garbage for a process that has ended.
                percent_by_pid[sample.pid].append(sample.smUtil)
            self._last_sample_us = max(self._last_sample_us, sample.timeStamp)
        # In a container, the driver reports the host's process IDs, so this process would look like another program.
        if any(percent_by_pid.pop(os.getpid(), ())):
            self._knows_own_process = True
        if not self._knows_own_process:
            return None
        for pid in self._list_own_pids():
            percent_by_pid.pop(pid, None)
        return self._to_load(sum(map(mean, percent_by_pid.values())))


def read_driver_version() -> str | None:
    """Return the version of NVIDIA's driver, if there is one."""
    try:
        pynvml.nvmlInit()
        return str(pynvml.nvmlSystemGetDriverVersion())
    except pynvml.NVMLError:
        return None
