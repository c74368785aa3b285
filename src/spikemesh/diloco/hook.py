"""The step hook, which connects a training loop to a node. Start with `StepHook.sync`.

The loop calls the hook after each optimizer step. Usually there is nothing to do. Otherwise the hook starts a *job*,
which rebases the weights, ends the round, or waits until training may continue. Only one job exists at a time.

The loop decides where jobs run. On a CPU, the built-in trainer runs them in its own thread, and so waits for them. On a
GPU, and with `attach`, they run in the background on a copy of the weights. Decisions 050 and 062 have the reasons.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, Protocol

from spikemesh.errors import UpdateWithheld

if TYPE_CHECKING:
    from spikemesh.diloco.outer import OuterOptimizer
    from spikemesh.diloco.outer.result import Participation, RoundResult
    from spikemesh.diloco.rounds.worker import StepReport, Worker
    from spikemesh.swarm.codec import Tensors
    from spikemesh.swarm.crdt import RecordSet
    from spikemesh.utils.coordinates import Vector

MAX_LAG = 0.25
"""The fraction of a round that the loop may train while the previous round is being published.

The outer step overshoots on purpose, by its momentum, and relies on the next round to correct that. Its result must
therefore reach the model early in that round.
"""

Job = Coroutine[Any, Any, bool]
"""Work of the hook that can take long. It returns whether training continues."""

StartJob = Callable[[Job], "Future[bool] | asyncio.Future[bool]"]


class Learner(Protocol):
    """A model with its inner optimizer. The hook itself calls the outer optimizer, which changes the weights."""

    @property
    def outer_optimizer(self) -> OuterOptimizer:
        """The outer optimizer of the model's weights, or of a copy of them."""

    # --- In the loop's thread. The methods are never called during a job.

    @property
    def round_steps(self) -> int:
        """The number of steps taken in this round."""

    @property
    def is_round_over(self) -> bool: ...

    def end_round(self) -> None:
        """Give the outer optimizer what it needs to compute this round's update, and start counting steps again.

        A learner may leave this to `make_update`, if its loop takes no step until then.
        """

    def update_model(self) -> None:
        """Bring the changes of the last job into the model, unless the outer optimizer works on the model itself."""

    # --- In jobs

    def make_update(self, participation: Participation, records: RecordSet) -> RoundResult:
        """Have the outer optimizer compute the round's update. `records` are those of the merged weights.

        Raises:
            UpdateWithheld: If the update fails the self-check.
        """

    def reset_training_state(self) -> None:
        """Forget the inner optimizer's state and this round's steps, because the unpublished changes are gone."""

    def evaluate(self, theta: Vector | None = None, /) -> float | None:
        """Return the held-out loss of `theta`, by default of the merged weights, or None if there is none."""

    def state(self) -> Tensors:
        """Return the 1-D tensors that `load_state` needs. They are saved at once, and so need not be copies."""

    def load_state(self, state: Mapping[str, Vector], /) -> None:
        """Restore `state()` on top of the current merged weights. The vectors are valid only during this call."""


def run_now(job: Job) -> Future[bool]:
    """Run a job to its end in the calling thread."""
    result: Future[bool] = Future()
    result.set_result(asyncio.run(job))
    return result


class StepHook:
    """Rebases a learner's weights and ends its rounds, between the steps of a training loop.

    Args:
        start_job: Starts a job and returns its future.

    Attributes:
        job: The running job, if any.
        is_publishing: Whether a round has ended, and the model does not have the result yet.
        publishing_s: How long that has last taken, without pauses and without waiting for other nodes.
        is_done: Whether all rounds are complete or the node is stopping.

    Example:
        hook = StepHook(learner, worker)
        hook.start()
        while not hook.is_done:
            hook.after_step(train_one_step(hook.progress))
    """

    def __init__(self, learner: Learner, worker: Worker, start_job: StartJob = run_now) -> None:
        self._learner = learner
        self._outer = learner.outer_optimizer
        self._worker = worker
        self._rounds = worker.rounds
        self._start_job = start_job
        self._may_rebase = True  # It allows one rebase per step, so that a busy swarm cannot starve the loop.
        self._waited_s = 0.0  # For how long `_start_round` has last waited.
        self._has_resumed = False
        self._next_round = 0  # The number of completed rounds, once the one that is being published counts.
        self.job: Future[bool] | asyncio.Future[bool] | None = None
        self.is_publishing = False
        self.publishing_s: float | None = None
        self.is_done = False

    @property
    def progress(self) -> float:
        """The completed fraction of the run, from 0 to 1."""
        rounds = self._rounds
        num_completed = self._next_round if self.is_publishing else rounds.num_completed
        num_steps = self._worker.plan.inner_steps * rounds.num_rounds
        return num_completed / rounds.num_rounds + self._learner.round_steps / num_steps

    # --- In the loop's thread

    def is_too_far_ahead(self, max_lag_steps: int) -> bool:
        """Return whether the round is complete, or has `max_lag_steps` while the previous one is being published."""
        if self.is_publishing:
            return self._learner.round_steps >= max_lag_steps
        return self._learner.is_round_over

    @property
    def must_wait(self) -> bool:
        """Whether a job keeps the loop from its next step, if that loop obeys pauses and the length of the run."""
        if self.job is None:
            return False
        if not self._has_resumed or self._rounds.is_interrupted or self.progress >= 1:
            return True
        return self.is_too_far_ahead(int(MAX_LAG * self._worker.plan.inner_steps))

    def start(self) -> None:
        """Resume from the saved state and the merged weights. Call this before the first step."""
        self.job = self._start_job(self._resume())
        self.sync()

    def after_step(self, report: StepReport) -> None:
        """Count a step, and do what is due."""
        self._worker.record_step(report)
        self._may_rebase = True
        self.sync()

    def sync(self) -> None:
        """Start the jobs that are due. Return when none is due, when one is still running, or when training is over."""
        learner = self._learner
        rounds = self._rounds
        while not self.is_done:
            if self.job is not None:
                if not self.job.done():
                    return
                self._finish_job(should_continue=self.job.result())
            elif learner.is_round_over and rounds.may_publish:
                learner.end_round()
                self.is_publishing = True
                self._next_round = rounds.num_completed + 1
                self.job = self._start_job(self._end_round())
            elif rounds.is_interrupted:
                self.job = self._start_job(self._start_round())
            elif self._may_rebase and rounds.is_rebase_due:
                self._may_rebase = False
                self.job = self._start_job(self._rebase())
            else:
                return

    def _finish_job(self, *, should_continue: bool) -> None:
        if should_continue:  # Otherwise the outer optimizer may lack the last update, which the model must keep.
            self._learner.update_model()
            self.is_publishing = False
        self._has_resumed = True
        self.is_done = not should_continue
        self.job = None

    # --- Jobs

    async def _resume(self) -> bool:
        if not self._rounds.is_started:
            theta = self._rounds.start()
            self._outer.rebase(theta)
            if not self._rounds.restore_state(self._learner.load_state):
                self._reset(theta)
            del theta  # Otherwise these weights would be kept for as long as training is paused.
        return await self._start_round()

    async def _start_round(self) -> bool:
        """Wait until training may start a round or continue it, and take the merged weights."""
        rounds = self._rounds
        wait_start_s = time.monotonic()
        await self._worker.call(rounds.wait_until_ready())
        self._waited_s = time.monotonic() - wait_start_s
        if rounds.is_stopping:
            rounds.save_progress(self._learner.state())
            return False
        if not rounds.is_finished:
            self._take_merged_weights()
        if rounds.is_finished:  # A rollback may have left all of this node's updates in place.
            return False
        self._worker.start_round(self._learner.evaluate)
        return True

    async def _rebase(self) -> bool:
        self._take_merged_weights()
        return not self._rounds.is_finished

    async def _end_round(self) -> bool:
        start_s = time.monotonic()
        self._worker.end_round()
        await self._publish()
        await self._worker.call(self._rounds.check_for_copy())
        if self._rounds.is_stopping and self._learner.round_steps == 0:  # The state has just been saved.
            return False
        should_continue = await self._start_round()
        self.publishing_s = time.monotonic() - start_s - self._waited_s
        return should_continue

    async def _publish(self) -> None:
        """Compute the update and publish it, even if the node begins to stop. The round would otherwise be lost."""
        rounds = self._rounds
        participation = await self._worker.call(rounds.measure_participation())
        try:
            result = self._learner.make_update(participation, rounds.records)
        except UpdateWithheld as error:
            await self._worker.call(rounds.withhold(str(error)))
            self._take_merged_weights(discard_changes=True)
        else:
            rounds.save_next_state(self._learner.state())
            await self._worker.call(rounds.publish(result))

    def _take_merged_weights(self, *, discard_changes: bool = False) -> None:
        if not (discard_changes or self._rounds.has_new_weights):
            return
        merged = self._rounds.take_weights()
        if discard_changes or merged.is_rolled_back:
            self._reset(merged.theta)
        else:
            self._outer.rebase(merged.theta)

    def _reset(self, theta: Vector) -> None:
        """Continue from the merged weights `theta` like a worker that has just joined."""
        self._outer.reset(theta)
        self._learner.reset_training_state()
