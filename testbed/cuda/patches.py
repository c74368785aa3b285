"""Give this process the card that its environment names."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pynvml

from spikemesh.run import idle
from spikemesh.utils.system import supervisor
from testbed.cuda.card import CARD_VARIABLE, CONTEXT_BYTES, SHIM_VARIABLE, Card, Process

NEXT_THREAD = -1
"""Assign this to `Process.owner_thread` to let only the next thread that computes use the card."""
OTHER_PID = 1
MAX_CLOCK_MHZ = 2000


@cache
def install() -> tuple[Card, Process]:
    """Return the card and this process's entry in it. The first call must come before torch is imported."""
    card = Card(Path(os.environ[CARD_VARIABLE]))
    process = _enter(card)
    shim = ctypes.CDLL(os.environ[SHIM_VARIABLE], mode=ctypes.RTLD_GLOBAL)
    shim.count_free_bytes.restype = ctypes.c_int64
    shim.attach(ctypes.byref(card.state), ctypes.byref(process))
    _patch_torch(card, process, shim)
    _patch_nvml(card, shim)
    _shorten_waits()
    return card, process


def _shorten_waits() -> None:
    """A test should not have to wait for minutes after a game or a reset."""
    idle.SAMPLE_PERIOD_S = 0.5
    idle.QUIET_S = 3.0
    idle.HOLD_PERIOD_S = 5.0
    idle.HOLD_S = 0.1
    supervisor.FIRST_WAIT_S = 0.25
    supervisor.PROBE_PERIOD_S = 2.0


def _enter(card: Card) -> Process:
    with card.path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        unused = (process for process in card.state.processes if not (process.pid and psutil.pid_exists(process.pid)))
        process = card.find_process(os.getpid()) or next(unused)  # A process keeps its ID when it executes itself.
        ctypes.memset(ctypes.byref(process), 0, ctypes.sizeof(process))
        process.pid = os.getpid()
    process.num_resets = card.state.num_resets
    process.cap_bytes = 1 << 62
    return process


def _patch_torch(card: Card, process: Process, shim: ctypes.CDLL) -> None:
    import torch

    def initialize() -> None:
        process.context_bytes = CONTEXT_BYTES

    def get_memory_info(*_: object) -> tuple[int, int]:
        initialize()
        torch.empty(0, device="cuda")  # This fails if the driver does.
        if card.state.can_spill:  # On Windows, this figure ignores other programs.
            return card.state.total_bytes - process.reserved_bytes, card.state.total_bytes
        return max(0, shim.count_free_bytes()), card.state.total_bytes

    def get_properties(*_: object) -> Any:
        major, minor = card.model.capability
        total_bytes = card.state.total_bytes
        uuid = f"{card.path.stat().st_ino:032x}"
        return SimpleNamespace(name=card.model.name, major=major, minor=minor, total_memory=total_bytes, uuid=uuid)

    def set_cap(fraction: float, *_: object) -> None:
        assert isinstance(fraction, float) and 0 <= fraction <= 1
        process.cap_bytes = int(fraction * card.state.total_bytes)

    class Event:
        def __init__(self, **_: object) -> None:
            self.time_s = 0.0

        def record(self, *_: object) -> None:
            self.time_s = process.busy_s

        def synchronize(self) -> None:
            pass

        def elapsed_time(self, end: Event) -> float:
            return 1000 * (end.time_s - self.time_s)

    class DeviceContext(contextlib.nullcontext[object]):
        pass

    shared = {
        "is_available": lambda: True,
        "device_count": lambda: 1,
        "synchronize": lambda *_: None,
        "current_stream": lambda *_: SimpleNamespace(is_capturing=lambda: False),
        "empty_cache": lambda: shim.empty_cache(),
        "memory_allocated": lambda *_: process.allocated_bytes,
        "memory_reserved": lambda *_: process.reserved_bytes,
        "max_memory_allocated": lambda *_: process.peak_bytes,
        "max_memory_reserved": lambda *_: max(process.peak_bytes, process.reserved_bytes),
        "reset_peak_memory_stats": lambda *_: setattr(process, "peak_bytes", process.allocated_bytes),
    }
    vars(torch.accelerator).update(shared, get_memory_info=get_memory_info, current_device_index=lambda: 0)
    vars(torch.cuda).update(
        shared,
        _lazy_init=initialize,
        Event=Event,
        device=DeviceContext,
        current_device=lambda: 0,
        set_device=lambda _: None,
        get_device_capability=lambda *_: card.model.capability,
        get_device_name=lambda *_: card.model.name,
        get_device_properties=get_properties,
        get_rng_state=lambda *_: torch.get_rng_state(),
        set_rng_state=lambda state, *_: torch.set_rng_state(state),
        is_bf16_supported=lambda including_emulation=True: including_emulation or card.model.capability >= (8, 0),
        is_current_stream_capturing=lambda: False,
        mem_get_info=get_memory_info,
        set_per_process_memory_fraction=set_cap,
    )
    torch._C._cuda_clearCublasWorkspaces = lambda: shim.clear_workspaces()
    torch.Tensor.pin_memory = lambda tensor, *_: tensor.clone()  # type: ignore[method-assign]


def _patch_nvml(card: Card, shim: ctypes.CDLL) -> None:
    state = card.state

    def list_processes(*_: object) -> list[Any]:
        if not state.lists_processes:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_NOT_SUPPORTED)
        percent_by_pid = {OTHER_PID: round(100 * state.other_utilization)}
        for process in state.processes:
            if process.reserved_bytes and psutil.pid_exists(process.pid):
                percent_by_pid[process.pid] = 90
        return [SimpleNamespace(pid=pid, smUtil=percent, timeStamp=0) for pid, percent in percent_by_pid.items()]

    vars(pynvml).update(
        nvmlInit=lambda: None,
        nvmlDeviceGetHandleByUUID=lambda _: card,
        nvmlDeviceGetProcessUtilization=list_processes,
        nvmlDeviceGetUtilizationRates=lambda _: SimpleNamespace(gpu=round(100 * state.other_utilization)),
        nvmlDeviceGetClockInfo=lambda *_: round(state.clock_share * MAX_CLOCK_MHZ),
        nvmlDeviceGetMaxClockInfo=lambda *_: MAX_CLOCK_MHZ,
        nvmlDeviceGetMemoryInfo=lambda _: SimpleNamespace(free=max(0, shim.count_free_bytes())),
    )
