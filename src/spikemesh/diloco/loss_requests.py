"""Let other threads have a loss measured in the training loop's thread, which alone may touch the model.

The thread that publishes a round needs losses to check its update, and a sealer needs them to judge a guest's. Such a
thread calls `ask` with flat weights `theta`, and blocks until the loop calls `answer`.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, NamedTuple

from spikemesh.utils.coordinates import Vector


class _Request(NamedTuple):
    theta: Vector
    loss: Future[float | None]


class LossRequests:
    """A queue of weights whose held-out loss another thread needs. The loop answers it between its steps.

    If a measurement fails, the error is raised in the loop. The thread that has asked continues without a loss, so
    that the round that it is publishing is not lost.

    Args:
        measure_loss: Returns the loss of the given weights.
    """

    def __init__(self, measure_loss: Callable[[Vector], float | None]) -> None:
        self._measure_loss = measure_loss
        self._requests: queue.SimpleQueue[_Request] = queue.SimpleQueue()
        self._has_news = threading.Event()
        self._lock = threading.Lock()
        self._is_closed = False

    def ask(self, theta: Vector) -> float | None:
        """From another thread, wait for the loss of the weights `theta`. Return None if it cannot be measured."""
        request = _Request(theta, Future())
        with self._lock:
            if self._is_closed:
                return None
            self._requests.put(request)
        self._has_news.set()
        return request.loss.result()

    # --- In the loop's thread

    def answer(self) -> None:
        """Measure the queued weights."""
        while not self._requests.empty():
            request = self._requests.get()
            loss = None
            try:
                loss = self._measure_loss(request.theta)
            finally:
                request.loss.set_result(loss)

    def wait(self, job: Future[Any]) -> None:
        """Block until there is a request to answer or `job` is done. This may also return earlier."""
        job.add_done_callback(lambda _: self._has_news.set())
        if self._requests.empty():
            self._has_news.wait()
        self._has_news.clear()

    def close(self) -> None:
        """Give all queued and future requests no loss, so that no thread waits for a loop that has ended."""
        with self._lock:
            self._is_closed = True
        while not self._requests.empty():
            self._requests.get().loss.set_result(None)
