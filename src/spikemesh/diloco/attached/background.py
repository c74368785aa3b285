"""Run the step hook's jobs in the background, and get held-out losses from the user's thread."""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

from spikemesh.diloco.hook import Job
from spikemesh.errors import DataError
from spikemesh.swarm.node import Worker
from spikemesh.utils.coordinates import Vector

STOP_POLL_S = 0.05


class JobThread:
    """Runs the jobs of one worker's hook. A job that fails stops the node, and raises nothing in the user's loop."""

    def __init__(self, worker: Worker) -> None:
        self.worker = worker
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="outer step")
        self._error: BaseException | None = None

    @property
    def is_open(self) -> bool:
        return self._error is None and not self.worker.rounds.is_stopping

    def start(self, job: Job) -> Future[bool]:
        try:
            return self._thread.submit(self._run, job)
        except RuntimeError:  # The node has just stopped.
            job.close()
            refused: Future[bool] = Future()
            refused.set_result(False)
            return refused
        except KeyboardInterrupt:  # The job may be running, and the hook would not know it.
            self.fail(make_loop_error())
            raise

    def _run(self, job: Job) -> bool:
        try:
            return asyncio.run(job)
        except BaseException as error:  # noqa: BLE001 - `serve` raises it
            self.fail(error)
            return False

    def fail(self, error: BaseException) -> None:
        """Stop the node with `error`."""
        self._error = self._error or error

    async def serve(self) -> None:
        """In the node's event loop, wait until the node stops or a job fails, and then for the last job."""
        while self.is_open:
            await asyncio.sleep(STOP_POLL_S)
        self.worker.rounds.stop()
        await asyncio.to_thread(self._thread.shutdown)
        if self._error is not None:
            raise self._error


class _LossRequest(NamedTuple):
    theta: Vector
    loss: Future[float]


class LossRequests:
    """A queue of weights whose held-out loss another thread needs. Only the user's thread can measure it."""

    def __init__(self) -> None:
        self._requests: queue.SimpleQueue[_LossRequest] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._is_closed = False

    def ask(self, theta: Vector) -> float:
        """From another thread, wait for the loss of the weights `theta`.

        Raises:
            DataError: If the measurement failed, or the queue was closed before it.
        """
        request = _LossRequest(theta, Future())
        with self._lock:
            if self._is_closed:
                raise make_loop_error()
            self._requests.put(request)
        return request.loss.result()

    def answer(self, compute_loss: Callable[[Vector], float]) -> None:
        """In the user's thread, answer the queued requests. An error in `compute_loss`, or Ctrl-C, is raised here."""
        while not self._requests.empty():
            request = self._requests.get()
            try:
                request.loss.set_result(compute_loss(request.theta))
            except Exception as error:
                request.loss.set_exception(DataError(f"`evaluate` failed with {type(error).__name__}: {error}"))
                raise
            finally:
                if not request.loss.done():
                    request.loss.set_exception(make_loop_error())

    def close(self) -> None:
        """Fail all queued and future requests, so that no thread waits for a loop that has ended."""
        with self._lock:
            self._is_closed = True
        while not self._requests.empty():
            self._requests.get().loss.set_exception(make_loop_error())


def make_loop_error() -> DataError:
    return DataError("the training loop was interrupted or has ended")
