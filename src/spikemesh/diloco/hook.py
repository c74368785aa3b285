"""The step hook, which connects a training loop to a node. Start with `StepHook.sync`.

The loop calls the hook after each optimizer step. Usually there is nothing to do. Otherwise the hook starts a *job*,
which publishes a round, waits until training may continue, or *rebases*: it adds the other workers' newest updates to
the weights in training. Only one job exists at a time. The `Learner` works on the weights, and the `Worker` is the
node's side, whose `rounds` counts rounds and publishes them.

A member's round has a number of steps. A guest's ends when its sealer wants the update, and a guest that has reached
the limit on an update's tokens waits for that. It also waits while no sealer takes or uses its work.

The loop decides where jobs run. On a CPU, the built-in trainer runs them in its own thread, and so waits for them. On a
GPU, and with `attach`, they run in the background on a copy of the weights. Decisions 050 and 062 have the reasons.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

from spikemesh.diloco.round_length import MAX_LAG
from spikemesh.diloco.rounds.progress import ProgressEstimate
from spikemesh.errors import UpdateWithheld

if TYPE_CHECKING:
    from spikemesh.diloco.learner import EndedRound, Learner
    from spikemesh.diloco.outer.result import StepReport
    from spikemesh.diloco.rounds.worker import Worker


class Outcome(Enum):
    """What the loop does after a job."""

    CONTINUE = auto()
    STOP = auto()
    SAVE_AND_STOP = auto()


Job = Coroutine[Any, Any, Outcome]
"""Work of the hook that can take long."""

StartJob = Callable[[Job], "Future[Outcome] | asyncio.Future[Outcome]"]


def run_now(job: Job) -> Future[Outcome]:
    """Run a job to its end in the calling thread."""
    result: Future[Outcome] = Future()
    result.set_result(asyncio.run(job))
    return result


class _RebaseTimer:
    """Decides whether a rebase may start in the middle of a round."""

    def __init__(self, learner: Learner) -> None:
        self._learner = learner
        self._start_step = -1
        self._is_running = False
        self._num_steps = 0  # How many steps the loop has taken during the last rebase.

    def may_start(self, *, is_guest: bool) -> bool:
        learner = self._learner
        if learner.step == self._start_step:  # With more than one rebase per step, a busy swarm could starve the loop.
            return False
        if is_guest:  # Its sealer's schedule leaves room for a late rebase.
            return True
        # A round cannot end during a rebase, so the loop would wait for a late one. Publishing rebases anyway.
        num_reserved = min(2 * self._num_steps, learner.round_length.max_lag_steps)
        return learner.round_length.num_steps - learner.round_steps >= num_reserved

    def start(self) -> None:
        self._start_step = self._learner.step
        self._is_running = True

    def stop(self) -> None:
        """Note that a job has ended, which may be a rebase."""
        if self._is_running:
            self._num_steps = self._learner.step - self._start_step
        self._is_running = False


class StepHook:
    """Rebases a learner's weights and ends its rounds, between the steps of a training loop.

    Args:
        start_job: Starts a job and returns its future. It may use another thread only if the learner works on a copy
            of the weights.
        on_pause: Called by `wait_for_next_step` before it waits for the end of a pause.
        before_step: Called by `wait_for_next_step` before it lets the loop take a step.

    Attributes:
        job: The running job, if any.
        is_publishing: Whether a round has ended, and the model does not have the result yet.
        is_done: Whether the run's budget is spent or the node is stopping.

    Example:
        hook = StepHook(learner, worker)
        hook.start()
        while hook.wait_for_next_step():
            report = train_one_step(hook.progress)
            hook.after_step(report)
    """

    def __init__(
        self,
        learner: Learner,
        worker: Worker,
        start_job: StartJob = run_now,
        *,
        on_pause: Callable[[], None] = lambda: None,
        before_step: Callable[[], None] = lambda: None,
    ) -> None:
        self._learner = learner
        self._worker = worker
        self._rounds = worker.rounds
        self._start_job = start_job
        self._on_pause = on_pause
        self._before_step = before_step
        self._on_round_end: Callable[[], None] = lambda: None
        self._rebase_timer = _RebaseTimer(learner)
        self._waited_s = 0.0  # For how long `_start_round` has last waited.
        self._has_started = False
        self._estimate = ProgressEstimate(self._rounds.round_tokens or 1)  # A run without a budget never reads it.
        self._tokens_after_round = 0  # The run's tokens, once the round that is being published counts.
        self.job: Future[Outcome] | asyncio.Future[Outcome] | None = None
        self.is_publishing = False
        self.is_done = False

    @property
    def progress(self) -> float:
        """The fraction of the run's budget that the swarm has trained, from 0 to 1. It stays 0 without a budget."""
        budget_tokens = self._rounds.newest_records.budget_tokens
        if budget_tokens is None:
            return 0.0
        return self._estimate.update(self._count_ended_tokens() + self._learner.round_tokens, budget_tokens)

    def _count_ended_tokens(self) -> int:
        """Return the run's tokens, including those of the round that this worker is publishing."""
        num_tokens = self._rounds.newest_records.num_tokens
        # The records may have that round already, so adding its tokens to theirs could count them twice.
        return max(num_tokens, self._tokens_after_round) if self.is_publishing else num_tokens

    @property
    def _has_budget_left(self) -> bool:
        budget_tokens = self._rounds.newest_records.budget_tokens
        return budget_tokens is None or self._count_ended_tokens() < budget_tokens

    @property
    def is_too_far_ahead(self) -> bool:
        """Whether the round is complete, or is well under way while the previous one is still being published."""
        learner = self._learner
        if self._rounds.is_guest:
            is_late = self._rounds.guest.elapsed_share >= MAX_LAG if self.is_publishing else self._is_round_over
            return is_late or self._must_guest_wait()
        if self.is_publishing:
            return learner.round_steps >= learner.round_length.max_lag_steps
        return learner.is_round_over

    @property
    def _is_round_over(self) -> bool:
        if self._rounds.is_guest:
            return self._learner.round_steps > 0 and self._rounds.guest.is_due
        return self._learner.is_round_over

    def _must_guest_wait(self) -> bool:
        learner = self._learner
        return self._rounds.is_guest and self._rounds.guest.must_wait(learner.round_steps, learner.round_tokens)

    # --- In the loop's thread

    def start(self, on_round_end: Callable[[], None] = lambda: None) -> None:
        """Resume from the merged weights and the saved state. Call this before the first step.

        Args:
            on_round_end: Called in the loop's thread whenever a round ends, before its update is published.
        """
        self._on_round_end = on_round_end
        if not self._rounds.is_started:
            theta = self._rounds.start()
            self._learner.outer.rebase(theta)
            is_restored = self._rounds.restore_state(self._learner.load_state)
            if not is_restored:
                self._learner.reset(theta)
            del theta  # Otherwise these weights would be kept for as long as training is paused.
        self.job = self._start_job(self._start_round())
        self.sync()

    def wait_for_next_step(self) -> bool:
        """Block until the loop may take a step. Return False if training is over.

        A loop that calls this obeys pauses and the run's budget. `attach` does not, because the user's loop must
        never wait without a time limit.
        """
        requests = self._learner.loss_requests
        requests.answer()
        while self.job is not None:
            may_step = self._has_started and not self._rounds.is_interrupted and self._has_budget_left
            if may_step and not self.is_too_far_ahead:
                break
            assert isinstance(self.job, Future)
            if self._rounds.get_pause_reason():
                self._on_pause()
            requests.wait(self.job)
            requests.answer()
            self.sync()
        if not self.is_done:
            self._before_step()
            self._rounds.guest.start_step()
        return not self.is_done

    def after_step(self, report: StepReport) -> None:
        """Count a step, and do what is due."""
        self.count_step(report)
        self.sync()

    def count_step(self, report: StepReport) -> None:
        self._learner.count_step(report.num_tokens)
        self._rounds.guest.end_step()
        self._rounds.delay_meter.count_step()
        self._estimate.count_step(report.num_tokens)
        self._worker.record_step(report)

    def sync(self) -> None:
        """Start the jobs that are due. Return when none is due, when one is still running, or when training is over."""
        rounds = self._rounds
        while not self.is_done:
            if self.job is not None:
                if not self.job.done():
                    return
                self._finish_job(self.job.result())
            elif self._is_round_over and rounds.may_publish:
                self._end_round()
            elif rounds.is_interrupted or rounds.is_finished:
                self.job = self._start_job(self._start_round())
            elif rounds.is_rebase_due and self._rebase_timer.may_start(is_guest=rounds.is_guest):
                self._rebase_timer.start()
                self.job = self._start_job(self._rebase())
            elif self._must_guest_wait():
                self.job = self._start_job(self._wait_for_guest_round())
            else:
                return

    def _end_round(self) -> None:
        guest = self._rounds.guest
        guest.start_publishing()
        self._on_round_end()
        self._worker.end_round()
        participation = self._rounds.measure_participation()
        self._estimate.num_workers = participation.num_workers
        is_guest = self._rounds.is_guest
        ended = self._learner.end_round(participation, max_guest_bytes=guest.max_bytes if is_guest else None)
        self._estimate.round_tokens = self._rounds.round_tokens or 1
        self._estimate.worker_tokens = ended.num_tokens
        guest_delay = self._rounds.delay_meter.end_round() if is_guest else None
        self.is_publishing = True
        self._tokens_after_round = self._rounds.newest_records.num_tokens + ended.num_tokens
        self.job = self._start_job(self._publish(ended, guest_delay))

    def _finish_job(self, outcome: Outcome) -> None:
        # After any other outcome, the outer optimizer may lack the last update, which the model must keep.
        if outcome is Outcome.CONTINUE:
            self._learner.update_model()
            self._rounds.note_weights_in_model()
            self.is_publishing = False
        elif outcome is Outcome.SAVE_AND_STOP and self._learner.saves_state:
            self._rounds.save_progress(self._learner.state())
        self._rebase_timer.stop()
        self._has_started = True
        self.is_done = outcome is not Outcome.CONTINUE
        self.job = None

    # --- Jobs

    async def _start_round(self) -> Outcome:
        """Wait until training may start a round or continue it, and take the merged weights."""
        rounds = self._rounds
        wait_start_s = time.perf_counter()
        await self._worker.call(rounds.wait_until_ready())
        self._waited_s = time.perf_counter() - wait_start_s
        if rounds.is_stopping:
            return Outcome.SAVE_AND_STOP
        if not rounds.is_finished:
            self._take_merged_weights()
        if rounds.is_finished:  # The budget may be spent even after a rollback.
            # The admin may raise the budget after this node has stopped, and the unfinished round then continues.
            return Outcome.SAVE_AND_STOP if self._learner.round_steps else Outcome.STOP
        if not self.is_publishing:  # After a start or a pause, no round has just counted the workers.
            self._estimate.num_workers = rounds.count_workers()
        self._worker.start_round(self._learner.evaluate, self._learner.outer.merged)
        return Outcome.CONTINUE

    async def _wait_for_guest_round(self) -> Outcome:
        is_rejected = self._rounds.guest.is_rejected
        await self._worker.call(self._rounds.wait_for_guest_round(self._must_guest_wait))
        if is_rejected:  # The cause may lie in what the unused updates have left in the weights.
            self._take_merged_weights(discard_changes=True)
        return Outcome.CONTINUE

    async def _rebase(self) -> Outcome:
        self._take_merged_weights()
        return Outcome.CONTINUE

    async def _publish(self, ended: EndedRound, guest_delay: float | None) -> Outcome:
        """Compute a round's update and publish it, even if the node begins to stop. Then start the next round."""
        learner = self._learner
        rounds = self._rounds
        start_s = time.perf_counter()
        try:
            # The state is saved first, so that a crash never leaves a published update without its state.
            result = learner.compute_update_and_save(ended, rounds.records, rounds.save_next_state)
        except UpdateWithheld as error:  # The update is not finite, far too large or clearly harmful.
            await self._worker.call(rounds.withhold(str(error)))
            self._take_merged_weights(discard_changes=True)
        else:
            await self._worker.call(rounds.publish(result, guest_delay=guest_delay))
            del result
        await self._worker.call(rounds.check_for_copy())  # Raises if a copy of this node publishes with its key.

        deleting = self._worker.call(rounds.delete_old_states())
        if rounds.is_stopping and learner.round_steps == 0:  # There is nothing new to save.
            await deleting
            return Outcome.STOP
        # Deleting a large file can take a second, so the rebase does not wait for it.
        _, outcome = await asyncio.gather(deleting, self._start_round())
        learner.round_length.record_publishing(time.perf_counter() - start_s - self._waited_s)
        return outcome

    def _take_merged_weights(self, *, discard_changes: bool = False) -> None:
        """Rebase onto the latest merged weights. Drop local progress with `discard_changes`, or if it is spoiled."""
        if not (discard_changes or self._rounds.has_new_weights):
            return
        old_records = self._rounds.records
        theta = self._rounds.take_weights()
        if discard_changes or self._rounds.is_spoiled_since(old_records):
            self._learner.reset(theta)
        else:
            self._learner.outer.rebase(theta)
