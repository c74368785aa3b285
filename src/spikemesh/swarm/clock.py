"""The clock and the background threads of a node. Both are injected, so that the simulator can replace them."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Protocol, TypeVar

from spikemesh.utils.system.process import lower_priority, uptime_s

Result = TypeVar("Result")

NICENESS = 10
"""Default Unix niceness of training on a CPU. A positive value lets other programs use the CPU first."""

MAX_TIMER_S = 5.0
"""Longest single timer within `SystemClock.sleep`.

The timers of asyncio may stand still while the computer is suspended. A long sleep therefore uses many short timers.
If the sleep should have ended during a suspend, it ends at most this long after the computer wakes up.
"""


class Clock(Protocol):
    """A source of time and timers."""

    def monotonic_s(self) -> float:
        """Return seconds since a fixed moment. Time spent in system suspend may or may not be included."""

    def boottime_s(self) -> float:
        """Return seconds since a fixed moment, including time spent in system suspend."""

    def time_s(self) -> float:
        """Return the Unix time. It is used only for display, because the clocks of different machines disagree."""

    def thread_time_s(self) -> float:
        """Return the CPU time that the calling thread has used."""

    async def sleep(self, duration_s: float) -> None:
        """Sleep for `duration_s`. Time spent in system suspend counts toward the duration."""


class SystemClock:
    """The `Clock` of the operating system."""

    def monotonic_s(self) -> float:
        return time.perf_counter()  # On Windows, `time.monotonic` advances in steps of 16 ms before Python 3.13.

    def boottime_s(self) -> float:
        return uptime_s()

    def time_s(self) -> float:
        return time.time()

    def thread_time_s(self) -> float:
        return time.thread_time()

    async def sleep(self, duration_s: float) -> None:
        end_s = self.boottime_s() + duration_s
        await asyncio.sleep(min(duration_s, MAX_TIMER_S))
        while (remaining_s := end_s - self.boottime_s()) > 0:
            await asyncio.sleep(min(remaining_s, MAX_TIMER_S))


@contextlib.asynccontextmanager
async def give_up_after(timeout_s: float) -> AsyncIterator[asyncio.Timeout]:
    """Cancel the `async with` block after `timeout_s`, and continue behind it. The result tells if it has `expired`."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s) as timeout:
            yield timeout


class Offload(Protocol):
    """`await offload(work, *args)` runs blocking work (disk I/O, arithmetic) without blocking the event loop."""

    async def __call__(self, work: Callable[..., Result], /, *args: Any) -> Result: ...


async def run_in_thread(work: Callable[..., Result], /, *args: Any) -> Result:
    """Run `work` in a background thread.

    If the caller is canceled, the cancellation is delayed until `work` has finished. A thread cannot be interrupted, so
    without this delay `work` could still be changing the node's state while the caller moves on.
    """
    thread = asyncio.ensure_future(asyncio.to_thread(work, *args))
    try:
        return await asyncio.shield(thread)
    except asyncio.CancelledError:
        while not thread.done():
            with contextlib.suppress(asyncio.CancelledError):  # For example, a timeout follows a peer's abort.
                await asyncio.wait({thread})
        if not thread.cancelled():
            thread.exception()  # Nobody needs it any more, but asyncio would log an exception that was never read.
        raise


def make_low_priority_thread(niceness: int = NICENESS) -> ThreadPoolExecutor:
    """Return an executor that runs CPU-heavy work, such as training, in one low-priority thread.

    The low priority keeps networking responsive. Sending a weight update to a peer takes about a dozen short network
    and disk operations. If training had normal priority, each operation would have to wait for a free core.

    On Windows and macOS, the whole process gets the low priority.
    """
    return ThreadPoolExecutor(1, thread_name_prefix="training", initializer=lower_priority, initargs=(niceness,))


async def run_inline(work: Callable[..., Result], /, *args: Any) -> Result:
    """Run `work` directly in the event loop. Simulations use this because threads are nondeterministic."""
    return work(*args)
