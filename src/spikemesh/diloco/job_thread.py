"""Run the step hook's jobs in the background.

A *job* is a coroutine that publishes a round, takes in new merged weights, or waits until training may continue. The
training loop passes `JobThread.start` to its `StepHook`, and can then take further steps while a job runs. Each job
gets its own event loop in the background thread.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import Executor, Future

from spikemesh.diloco.hook import Job, JobResult
from spikemesh.errors import DataError


class JobThread:
    """Runs the jobs of one hook. A job that fails raises nothing in the training loop. `close` raises its error.

    Args:
        thread: An executor with a single thread. `close` shuts it down.

    Attributes:
        error: The first error, if any.
    """

    def __init__(self, thread: Executor) -> None:
        self._thread = thread
        self.error: BaseException | None = None

    def start(self, job: Job) -> Future[JobResult]:
        try:
            return self._thread.submit(self._run, job)
        except RuntimeError:  # The node has just stopped.
            job.close()
            refused: Future[JobResult] = Future()
            refused.set_result(JobResult.STOP)
            return refused
        except KeyboardInterrupt:  # The job may be running, and the hook would not know it.
            self.fail(DataError("the training loop was interrupted while it started to publish or rebase"))
            raise

    def _run(self, job: Job) -> JobResult:
        try:
            return asyncio.run(job)
        except BaseException as error:  # noqa: BLE001 - `close` raises it
            self.fail(error)
            return JobResult.STOP

    def fail(self, error: BaseException) -> None:
        """Make `close` raise `error`, unless there was an earlier one."""
        self.error = self.error or error

    async def close(self) -> None:
        """In the node's event loop, wait for the last job. Raise the first error, if there was one."""
        await asyncio.to_thread(self._thread.shutdown)
        if self.error is not None:
            raise self.error
