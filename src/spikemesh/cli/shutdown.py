"""When a node is told to leave: by Ctrl-C, SIGTERM, a terminal that closes, or the end of standard input if asked for.

It is answered at once, whatever is loaded or dialled just then. The first time, the node leaves in order; the second
time, the process ends: whatever others acknowledged is on the disk at any moment.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from types import FrameType

INTERRUPTED = 130

TOLD = (signal.SIGINT, signal.SIGTERM)
"""People and service managers send them. A terminal that closes sends its signal more than once, and means it once."""

ECHO_S = 0.3
"""What comes so soon again was said once: `timeout`, among others, tells both its program and the group it is in."""

END_OF_INPUT = signal.SIGUSR1
"""How the thread that reads standard input tells the main one, wherever that waits."""


class Leaving:
    """Runs a node until it is told to leave. Make one by `told_to_leave`."""

    def __init__(self) -> None:
        self.is_told, self._told_s = False, 0.0
        self._stop: Callable[[], object] = _end
        self._terminals = [number for number in (1, 2) if os.isatty(number)]

    def tell(self, number: int, _frame: FrameType | None) -> None:
        """The handler of all these signals."""
        if not self.is_told:
            self.is_told, self._told_s = True, time.monotonic()
            _silence([number for number in self._terminals if not os.isatty(number)])
            with contextlib.suppress(OSError):  # print could be at work in this very thread
                start = "\r\x1b[K" if 2 in self._terminals else ""  # a line may be there that says how it gets on
                os.write(2, f"{start}leaving… (once more: at once)\n".encode(sys.stderr.encoding or "ascii", "replace"))
            self._stop()
        elif number in TOLD and time.monotonic() >= self._told_s + ECHO_S:
            os._exit(INTERRUPTED)

    def run(self, node: Coroutine[None, None, None]) -> None:
        """`asyncio.run`, which is cancelled when it is time to leave, unless a part of it is: see `until_told`."""
        asyncio.run(self._run(node))

    async def _run(self, node: Coroutine[None, None, None]) -> None:
        await self.until_told(node)
        if self.is_told:  # a thread may still load torch, or wait for a bucket that hangs
            with contextlib.suppress(OSError):
                sys.stdout.flush()
            os._exit(0)

    async def until_told(self, work: Coroutine[None, None, None]) -> None:
        """Run until done, or until it is time to leave: then `work` is cancelled, and nothing around it."""
        loop, task = asyncio.get_running_loop(), asyncio.ensure_future(work)
        self._stop = lambda: loop.call_soon_threadsafe(task.cancel)
        if self.is_told:
            task.cancel()
        try:
            with contextlib.suppress(asyncio.CancelledError):
                await task
        finally:
            self._stop = _leaves_already


@contextlib.contextmanager
def told_to_leave(*, at_eof: bool) -> Iterator[Leaving]:
    """From here on, the block is left when it is time to. `nohup` and the like are respected."""
    leaving = Leaving()
    numbers = [*TOLD, END_OF_INPUT]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        numbers.append(signal.SIGHUP)
    before = {number: signal.signal(number, leaving.tell) for number in numbers}
    if at_eof:
        threading.Thread(target=_await_end_of_input, name="standard input", daemon=True).start()
    try:
        yield leaving
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _end() -> None:
    """Nothing has begun yet."""
    sys.exit(0)


def _leaves_already() -> None:
    """Its work has ended, and what comes after that is not to be disturbed."""


def _await_end_of_input() -> None:
    with contextlib.suppress(OSError):
        while os.read(0, 4096):
            pass
    os.kill(os.getpid(), END_OF_INPUT)


def _silence(closed: list[int]) -> None:
    """Writing to a terminal that has closed is an error, and nobody is there to read it."""
    nowhere = os.open(os.devnull, os.O_WRONLY)
    for number in closed:
        os.dup2(nowhere, number)
    os.close(nowhere)
