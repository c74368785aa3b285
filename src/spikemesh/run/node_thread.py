"""Run a node in a background thread, for `spikemesh.join` and `spikemesh.attach`.

A node is asynchronous, but these callers are ordinary blocking code. `NodeThread` turns the node's events into three
futures for them: it has started, it has finished training, and it has ended. An error in the node resolves all that are
still open, so no caller waits forever.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, wait
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh.errors import SpikemeshError, StoreBusy, first_expected_error
from spikemesh.notices import Code, Notice, log_notice
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.announcer import describe_progress
from spikemesh.run.stop import watch_for_stop
from spikemesh.utils.system.process import run_after_fork, wait_interruptibly

if TYPE_CHECKING:
    from spikemesh.run.join import JoinPlan

PROGRESS_PERIOD_S = 0.5

RESUME_S = 10.0
"""A paused worker has followed the admin's last decision, and has saved its status, within this time."""

_RUNNING: dict[Path, NodeThread] = {}
"""The nodes of this process, by their resolved folder."""

run_after_fork(_RUNNING.clear)  # A forked child does not inherit the threads.


def find_node(folder: Path) -> NodeThread | None:
    """Return the node that this process is running in `folder`, if any."""
    return _RUNNING.get(folder.resolve())


def _log_waiting(event: Notice) -> None:
    """Tell a caller that does not listen to events why its call blocks, perhaps for hours."""
    if event.code in (
        Code.WAITING_FOR_RUN,
        Code.PAGE_TICKET_UNUSABLE,
        Code.RESTING,
        Code.PAUSED_FOR_HARM,
        Code.STATE_SET_ASIDE,
        Code.CATCHING_UP_AFTER_DAMAGE,
        Code.CAUGHT_UP_AFTER_DAMAGE,
    ):
        log_notice(event)


class NodeThread:
    """Runs a node in a background thread with its own event loop.

    Attributes:
        folder: The node's folder. Its path is absolute, because the program may change its working directory.
        owner_call: If only its owner may stop the node, as with `attach`, the call to name in errors. Otherwise empty.
        ended: Resolves when the node has stopped, with the error that stopped it if there was one.
    """

    def __init__(self, plan: JoinPlan, on_event: Callable[[Notice], None] | None, *, owner_call: str = "") -> None:
        """Start the thread and block until the node is listening or resting. Re-raise any startup error."""
        self.folder = RunFolder(plan.folder.path.absolute())
        tell_caller = on_event or _log_waiting
        self._listeners = [lambda event: tell_caller(event.with_folder(self.folder.path)), self._handle_event]
        self.owner_call = owner_call
        self._plan = replace(plan, folder=self.folder)
        self._key = self.folder.path.resolve()
        self._start_s = time.time()
        self._started: Future[None] = Future()
        self.ended: Future[None] = Future()
        self._stop_requested = threading.Event()
        self._request_stop: Callable[[], None] = lambda: None
        self._trained: Future[None] = Future()  # Resolves when the budget is spent, or when the node cannot train.
        if (other := _RUNNING.setdefault(self._key, self)) is not self:
            raise other.make_busy_error()
        threading.Thread(target=self._run, name="spikemesh node", daemon=True).start()
        try:
            wait_interruptibly(self._started)
            self._started.result()
        except KeyboardInterrupt:  # Nobody else could stop the node, which would keep its folder locked.
            self.request_stop()
            raise

    @property
    def may_train(self) -> bool:
        """False once training has finished, or the node has stopped or found that it cannot train."""
        return not self._trained.done()

    def make_busy_error(self) -> StoreBusy:
        """Return the error for another attempt to use this node's folder."""
        path = str(self.folder.path)
        call = self.owner_call or f"spikemesh.open({path!r}).leave()"
        return StoreBusy(f"this process is already running a node in {path}. To stop it, call {call}.")

    def request_stop(self) -> None:
        self._stop_requested.set()
        with contextlib.suppress(RuntimeError):  # The event loop has closed already.
            self._request_stop()

    def wait(self, timeout_s: float | None, on_progress: Callable[[str], None] | None) -> None:
        """Wait until training has finished. See `Run.wait`."""
        end_s = time.monotonic() + (math.inf if timeout_s is None else timeout_s)
        settled_s = time.time() + RESUME_S
        reported = None
        while True:
            trained = self._trained
            is_done = wait([trained], min(PROGRESS_PERIOD_S, end_s - time.monotonic())).done
            stats = self.folder.read_statistics()
            # Until the node has caught up with the run, the folder has the statistics of its previous start.
            if on_progress and stats and stats.time_s >= self._start_s and (worker := stats.worker):
                position = worker.round, worker.state, worker.pause_reason
                if position != reported:
                    on_progress(describe_progress(stats).text)
                reported = position
            if is_done:
                return trained.result()
            # Only the admin can end this pause, and the admin's script is waiting here.
            pause = stats.worker.pause_reason if stats and stats.worker and stats.sealing.is_admin else None
            if stats and stats.time_s > settled_s and pause and pause.code is Code.PAUSED_FOR_HARM:
                raise SpikemeshError(f"{pause.text}.", hint=pause.with_folder(self.folder.path).hint)
            if time.monotonic() >= end_s:
                raise TimeoutError(f"training has not finished within {timeout_s:g} s. The node is still running")

    def leave(self) -> None:
        """Stop the node and wait for it. Re-raise the error that stopped it, if any."""
        self.request_stop()
        self.wait_until_ended()
        self.ended.result()

    def wait_until_ended(self) -> None:
        """Wait until the node has stopped, without raising the error that stopped it."""
        wait_interruptibly(self.ended)

    def submit(self, work: Coroutine[None, None, None]) -> Future[None]:
        """Run `work` in the node's event loop."""
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def _run(self) -> None:
        from spikemesh.run.join import run_node

        work = run_node(self._plan, until=self._run_until_stopped, listeners=self._listeners)
        error: BaseException | None = None
        try:
            with watch_for_stop(self.folder.path, self.request_stop):
                # Until `run_node` passes its own tasks to this method, a request cancels the whole start.
                asyncio.run(self._run_until_stopped(work))
        except BaseException as caught:  # noqa: BLE001 - passed on to the waiting threads below
            error = caught
            while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
                error = error.exceptions[0]
            error = first_expected_error(error) or error
        del _RUNNING[self._key]
        for future in (self._started, self._trained):
            if not future.done():
                future.set_exception(error or SpikemeshError("the node stopped before training finished"))
        if error is None:
            self.ended.set_result(None)
        else:
            self.ended.set_exception(error)

    def _handle_event(self, event: Notice) -> None:
        match event.code:
            case Code.NODE_STARTED | Code.RESTING if not self._started.done():  # A node may start several times.
                self._started.set_result(None)
            case Code.RESULT_READY if not self._trained.done():
                self._trained.set_result(None)
            case Code.RUN_REOPENED if self._trained.done() and self._trained.exception() is None:
                self._trained = Future()
            case Code.NOT_ADMITTED | Code.GUEST_LACKS_ADDRESS | Code.NEEDS_TRAINING_SCRIPT if not self._trained.done():
                self._trained.set_exception(SpikemeshError(event.text, hint=event.hint))

    async def _run_until_stopped(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.ensure_future(work)
        loop = asyncio.get_running_loop()

        def request_stop() -> None:
            loop.call_soon_threadsafe(task.cancel)

        stop_caller = self._request_stop
        self._request_stop = request_stop
        self._loop = loop
        if self._stop_requested.is_set():
            task.cancel()
        try:
            with contextlib.suppress(asyncio.CancelledError):
                await task
        except Exception:
            self._request_stop = stop_caller  # The caller may open the node again, and wait for peers without a limit.
            raise
