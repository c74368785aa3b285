"""Run functions in the thread of the user's training loop, on behalf of the node's threads."""

from __future__ import annotations

import contextlib
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, TypeVar

from spikemesh.errors import DataError

T = TypeVar("T")

POLL_S = 0.02


class LoopThread:
    """A queue of function calls, which the user's thread runs between two training steps."""

    def __init__(self) -> None:
        self._calls: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]]] = queue.SimpleQueue()
        self._lock, self._is_closed = threading.Lock(), False

    def call(self, function: Callable[[], T]) -> T:
        """From another thread, have the user's thread call `function`, and wait for the result.

        Raises:
            DataError: If the function failed, or the queue was closed before it ran.
        """
        future: Future[T] = Future()
        with self._lock:
            if self._is_closed:
                raise _make_error()
            self._calls.put((function, future))
        return future.result()

    def serve(self, should_wait: Callable[[], bool]) -> None:
        """In the user's thread, run the queued calls, and wait for more as long as `should_wait()` is true.

        An exception in a call, such as an error in the user's `evaluate` or Ctrl-C, is raised here.
        """
        while (is_waiting := should_wait()) or not self._calls.empty():
            try:
                function, future = self._calls.get(is_waiting, POLL_S)
            except queue.Empty:
                continue
            try:
                future.set_result(function())
            finally:
                if not future.done():
                    future.set_exception(_make_error())

    def close(self) -> None:
        """Fail all queued and future calls, so that no thread waits for a loop that has ended."""
        with self._lock, contextlib.suppress(queue.Empty):
            self._is_closed = True
            while True:
                self._calls.get_nowait()[1].set_exception(_make_error())


def _make_error() -> DataError:
    return DataError("the training loop was interrupted or has ended")
