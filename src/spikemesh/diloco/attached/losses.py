"""Call the user's `evaluate` on behalf of other threads, and report the final model's loss."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from functools import partial

import msgspec

from spikemesh.diloco.loop_calls import LoopCalls
from spikemesh.diloco.rounds.worker import Worker
from spikemesh.errors import StoreError
from spikemesh.run.folder import RunFolder
from spikemesh.utils.coordinates import Vector

logger = logging.getLogger("spikemesh")


class LossRequests:
    """A queue of weights whose held-out loss another thread needs. Only the user's thread can measure it.

    If a measurement fails, the thread that has asked for it goes on without a loss, so that no round is lost.

    Attributes:
        may_evaluate: Whether to call `compute_loss`. It is False if there is no `evaluate`, or it cannot be relied on.
        kept_error: The error that `compute_loss` has raised since `keep_errors` was called, if any.
    """

    def __init__(self, compute_loss: Callable[[Vector], float], *, may_evaluate: bool) -> None:
        self._compute_loss = compute_loss
        self._calls = LoopCalls()
        self._has_just_failed = False
        self._keeps_errors = False
        self.may_evaluate = may_evaluate
        self.kept_error: BaseException | None = None

    def ask(self, theta: Vector) -> float | None:
        """From another thread, wait for the loss of the weights `theta`. Return None if it cannot be measured."""
        loss = self._calls.submit(partial(self.measure, theta))
        return loss.result() if loss.exception() is None else None

    # --- In the user's thread

    def answer(self) -> None:
        """Answer the queued requests. This raises like `measure`."""
        error = self._calls.answer()
        if error is not None:
            raise error

    def measure(self, theta: Vector) -> float | None:
        """Return the loss of the weights `theta`. An error in `compute_loss`, or Ctrl-C, is raised or kept."""
        if not self.may_evaluate or (self._keeps_errors and self._has_just_failed):
            return None
        self._has_just_failed = False
        try:
            return self._compute_loss(theta)
        except BaseException as error:
            self._has_just_failed = True
            if not self._keeps_errors:
                raise
            self.kept_error = error
            return None

    def keep_errors(self) -> None:
        """From now on, keep an error instead of raising it, and measure nothing after one."""
        self._keeps_errors = True

    def close(self) -> None:
        """Give all queued and future requests no loss, so that no thread waits for a loop that has ended."""
        self._calls.close()


def report_final_loss(worker: Worker, losses: LossRequests, folder: RunFolder) -> None:
    """After the node has stopped, measure its model, save the result for `status`, and warn if it is clearly worse."""
    if not losses.may_evaluate:
        return
    worker.detector.check(losses.measure)
    statistics = worker.statistics()
    with contextlib.suppress(StoreError):  # The warning does not depend on the disk.
        saved = folder.read_statistics()
        if saved is not None:
            folder.write_statistics(msgspec.structs.replace(saved, worker=statistics))
    rise = worker.detector.describe_regression()
    if rise is not None:
        logger.warning("spikemesh: at the end, %s", rise)
