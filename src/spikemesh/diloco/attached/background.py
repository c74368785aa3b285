"""Run the step hook's jobs in the background."""

from __future__ import annotations

import asyncio
from concurrent.futures import Future, ThreadPoolExecutor

from spikemesh.diloco.hook import Job
from spikemesh.diloco.loop_calls import make_loop_error
from spikemesh.diloco.rounds.worker import Worker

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
