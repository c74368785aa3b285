"""An event loop with virtual time. When no task is ready, the clock jumps to the next timer."""

from __future__ import annotations

import asyncio
import gc
import selectors
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


class _JumpingSelector(selectors.DefaultSelector):
    """A selector that never blocks. Instead of waiting for `timeout` seconds, it adds them to the virtual time."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout == 0:  # The loop already has callbacks to run.
            return []
        ready = super().select(0)
        if not ready:
            if timeout is None:
                raise RuntimeError("deadlock in the simulation: all tasks are waiting and no timer is pending")
            self.now_s += timeout
        return ready


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop in which sleeping takes no real time."""

    def __init__(self) -> None:
        self._time_selector = _JumpingSelector()
        super().__init__(self._time_selector)
        self._clock_resolution = 1e-9  # Timers fire this much early. It would be 16 ms on Windows.

    def time(self) -> float:
        return self._time_selector.now_s


class VirtualClock:
    """The `Clock` for nodes that run in a `VirtualTimeLoop`."""

    def thread_time_s(self) -> float:
        return 0.0  # Work takes no virtual time.

    def monotonic_s(self) -> float:
        return asyncio.get_running_loop().time()

    boottime_s = time_s = monotonic_s

    async def sleep(self, duration_s: float) -> None:
        await asyncio.sleep(duration_s)


def run_in_virtual_time(main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine like `asyncio.run`, but in virtual time.

    The garbage collector is set to run less often during the call. With its default settings, garbage collection took
    half the time of a 10,000-node simulation and freed little memory.
    """
    thresholds = gc.get_threshold()
    gc.set_threshold(100_000, 10, 100)
    try:
        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
            return runner.run(main)
    finally:
        gc.set_threshold(*thresholds)
