"""The step hook, which connects a training loop to a node. Start with `StepHook.sync`.

The loop calls the hook after each optimizer step. Usually there is nothing to do. Otherwise the hook starts a *job*,
which publishes a fragment of a round, waits until training may continue, or *rebases*: it adds the other workers'
newest updates to the weights in training. Only one job exists at a time. The `Learner` works on the weights, and the
`Worker` is the node's side, whose `rounds` counts the rounds.

The hook has no rules about rounds. `rounds.state` says whether to train at all, and `rounds.policy` says when a round
is over, and compresses and publishes its update.

The loop decides where jobs run. On a CPU, the built-in trainer runs them in its own thread, and so waits for them. It
does the same if the fragments are small, so that jobs are short. Otherwise, on a GPU and with `attach`, they run in the
background on a copy of the weights. A GPU would otherwise be idle while the host publishes, whereas on a CPU the copy
would take the memory that training needs. Only the loop's thread touches the model.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

from spikemesh.diloco.outer.result import Participation
from spikemesh.diloco.rounds.manager import LoopState
from spikemesh.diloco.rounds.progress import ProgressEstimate
from spikemesh.errors import UpdateWithheld

if TYPE_CHECKING:
    from spikemesh.diloco.learner import Learner, RoundSnapshot
    from spikemesh.diloco.outer.optimizer import State
    from spikemesh.diloco.outer.result import StepReport
    from spikemesh.diloco.policy import Wait
    from spikemesh.diloco.rounds.worker import Worker

WAITING_POLL_S = 0.5


class JobResult(Enum):
    """What the loop does after a job."""

    CONTINUE = auto()
    STOP = auto()
    SAVE_AND_STOP = auto()


Job = Coroutine[Any, Any, JobResult]
"""Work of the hook that can take long."""

StartJob = Callable[[Job], "Future[JobResult] | asyncio.Future[JobResult]"]


def run_now(job: Job) -> Future[JobResult]:
    """Run a job to its end in the calling thread."""
    result: Future[JobResult] = Future()
    result.set_result(asyncio.run(job))
    return result


class _RebaseTimer:
    """Decides whether a rebase may start in the middle of a round."""

    def __init__(self, learner: Learner) -> None:
        self._learner = learner
        self._start_step = -1
        self._is_running = False
        self._num_steps = 0  # How many steps the loop has taken during the last rebase.

    def may_start(self, num_steps_left: float) -> bool:
        learner = self._learner
        if learner.step == self._start_step:  # With more than one rebase per step, a busy swarm could starve the loop.
            return False
        # A round cannot end during a rebase, so the loop would wait for a late one. Publishing rebases anyway.
        num_reserved = min(2 * self._num_steps, learner.round_length.max_lag_steps)
        return num_steps_left >= num_reserved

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
        while_waiting: Called in the loop's thread every `WAITING_POLL_S` while training is paused or held back.

    Attributes:
        job: The running job, if any.
        is_publishing: Whether a fragment is being published, and the model does not have the result yet.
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
        while_waiting: Callable[[], None] | None = None,
    ) -> None:
        self._learner = learner
        self._worker = worker
        self._rounds = worker.rounds
        self._start_job = start_job
        self._while_waiting = while_waiting
        self._is_waiting = False  # Whether the job is in `_wait`.
        self._on_round_end: Callable[[], None] = lambda: None
        self._rebase_timer = _RebaseTimer(learner)
        self._waited_s = 0.0  # For how long `_start_round` has last waited.
        self._step_start_s = worker.clock.monotonic_s()
        self._has_started = False
        self._participation = Participation(num_workers=1, staleness=0.0)
        self._estimate = ProgressEstimate(self._rounds.round_tokens or 1)  # A run without a budget never reads it.
        self._tokens_after_round = 0  # The run's tokens, once the round that is being published counts.
        self.job: Future[JobResult] | asyncio.Future[JobResult] | None = None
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
        """Whether the loop must wait, because of its policy, a complete round or one that is still being published."""
        policy = self._rounds.policy
        if policy.find_wait(self._learner) is not None:
            return True
        if self.is_publishing:
            return policy.is_publishing_overdue(self._learner)
        return self._count_steps_left() == 0

    def _count_steps_left(self) -> float:
        return self._rounds.policy.count_steps_left(self._learner)

    def _find_wait(self) -> Wait | None:
        """Return why the policy holds the loop back in the middle of a round, or None if it does not."""
        if self._count_steps_left() == 0:
            return None
        return self._rounds.policy.find_wait(self._learner)

    # --- In the loop's thread

    def start(self, on_round_end: Callable[[], None] = lambda: None) -> None:
        """Resume from the merged weights and the saved state. Call this before the first step.

        Args:
            on_round_end: Called in the loop's thread whenever a round ends, before its update is published.
        """
        self._on_round_end = on_round_end
        theta = self._rounds.start()
        if theta is not None:
            self._learner.outer.rebase(theta)
            is_restored = self._rounds.restore_state(self._load_state)
            if not is_restored:
                self._learner.reset(theta)
            del theta  # Otherwise these weights would be kept for as long as training is paused.
        self.job = self._start_job(self._start_round())
        self.sync()

    def _load_state(self, state: State) -> None:
        self._learner.load_state(state)
        self._rounds.policy.load_state(state)

    def wait_for_next_step(self) -> bool:
        """Block until the loop may take a step. Return False if training is over.

        A loop that calls this obeys pauses and the run's budget. `attach` does not, because the user's loop must
        never wait without a time limit.
        """
        requests = self._learner.loss_requests
        requests.answer()
        while self.job is not None:
            state = self._rounds.state
            may_step = self._has_started and state is LoopState.TRAINING and self._has_budget_left
            if may_step and not self.is_too_far_ahead:
                break
            assert isinstance(self.job, Future)
            if self._is_waiting and self._while_waiting is not None:
                self._while_waiting()
            requests.wait(self.job, WAITING_POLL_S)
            requests.answer()
            self.sync()
        if not self.is_done:
            self.start_step()
        return not self.is_done

    def start_step(self) -> None:
        """Note that a step begins. `wait_for_next_step` does this too."""
        self._learner.batches_per_step = self._rounds.policy.count_batches_per_step()
        self._step_start_s = self._worker.clock.monotonic_s()

    def must_halt(self) -> bool:
        """Return whether the user waits for a pause or a stop. The loop may then cut its step short."""
        return self._rounds.state in (LoopState.STOPPING, LoopState.PAUSED)

    def after_step(self, report: StepReport) -> None:
        """Count a step, and do what is due."""
        self.count_step(report)
        self.sync()

    def count_step(self, report: StepReport) -> None:
        self._learner.count_step(report.num_tokens)
        self._rounds.policy.note_step(self._worker.clock.monotonic_s() - self._step_start_s, report.num_tokens)
        self._estimate.count_step(report.num_tokens)
        self._worker.record_step(report, self._count_ended_tokens() + self._learner.round_tokens)

    def sync(self) -> None:
        """Start the jobs that are due. Return when none is due, when one is still running, or when training is over."""
        rounds = self._rounds
        while not self.is_done:
            if self.job is not None:
                if not self.job.done():
                    return
                self._finish_job(self.job.result())
                continue

            num_steps_left = self._count_steps_left()
            if num_steps_left == 0 and rounds.may_publish():
                self._start_publishing()
            elif rounds.state is not LoopState.TRAINING:
                self.job = self._start_job(self._start_round())
            elif rounds.is_rebase_due and self._rebase_timer.may_start(num_steps_left):
                self._rebase_timer.start()
                self.job = self._start_job(self._rebase())
            elif (wait := self._find_wait()) is not None:
                self.job = self._start_job(self._wait_for_policy(wait))
            else:
                return

    def _start_publishing(self) -> None:
        rounds = self._rounds
        self._tokens_after_round = rounds.newest_records.num_tokens
        is_round_over = rounds.policy.note_due(self._learner)
        snapshot = self._end_round() if is_round_over else self._learner.interrupt_round(self._participation)
        self.is_publishing = True
        self.job = self._start_job(self._publish(snapshot))

    def _end_round(self) -> RoundSnapshot:
        rounds = self._rounds
        self._on_round_end()
        self._worker.end_round()
        self._participation = rounds.participation.end_round()
        snapshot = self._learner.end_round(self._participation)
        self._estimate.num_workers = self._participation.num_workers
        self._estimate.round_tokens = rounds.round_tokens or 1
        self._estimate.worker_tokens = snapshot.num_tokens
        self._tokens_after_round += snapshot.num_tokens
        return snapshot

    @property
    def _has_unsaved_state(self) -> bool:
        return self._learner.round_steps > 0 or bool(self._rounds.policy.state())

    def _finish_job(self, job_result: JobResult) -> None:
        # After any other result, the outer optimizer may lack the last update, which the model must keep.
        if job_result is JobResult.CONTINUE:
            self._learner.update_model()
            self._rounds.policy.note_weights(self._learner, self._rounds.records)
            self.is_publishing = False
        elif job_result is JobResult.SAVE_AND_STOP and self._learner.saves_state:
            self._rounds.save_progress({**self._learner.state(), **self._rounds.policy.state()})
        self._rebase_timer.stop()
        self._has_started = True
        self.is_done = job_result is not JobResult.CONTINUE
        self.job = None

    # --- Jobs

    async def _wait(self, wait: Coroutine[Any, Any, None]) -> None:
        """Await one of the waits of `rounds`, which may last for days."""
        if self._while_waiting is None or self._learner.mirror is not None:
            self._is_waiting = True
            await self._worker.call(wait)
            self._is_waiting = False
            return
        # Without a mirror, this job runs in the loop's thread, which therefore cannot do it in `wait_for_next_step`.
        waiting = asyncio.ensure_future(self._worker.call(wait))
        while not (await asyncio.wait({waiting}, timeout=WAITING_POLL_S))[0]:
            self._while_waiting()
        waiting.result()

    async def _start_round(self) -> JobResult:
        """Wait until training may start a round or continue it, and take the merged weights."""
        rounds = self._rounds
        wait_start_s = time.perf_counter()
        await self._wait(rounds.wait_until_ready())
        self._waited_s = time.perf_counter() - wait_start_s
        state = rounds.state
        if state is LoopState.STOPPING:
            return JobResult.SAVE_AND_STOP
        if state is not LoopState.FINISHED:
            self._take_merged_weights()
            state = rounds.state
        if state is LoopState.FINISHED:  # The budget may be spent even after a rollback.
            # The admin may raise the budget after this node has stopped, and the unfinished round then continues.
            return JobResult.SAVE_AND_STOP if self._has_unsaved_state else JobResult.STOP
        if not self.is_publishing:  # After a start or a pause, no round has just counted the workers.
            self._participation = Participation(rounds.participation.count_workers(), staleness=0.0)
            self._estimate.num_workers = self._participation.num_workers
        self._worker.start_round(self._learner.evaluate, rounds.policy.get_scored_weights(self._learner))
        return JobResult.CONTINUE

    async def _wait_for_policy(self, wait: Wait) -> JobResult:
        await self._wait(self._rounds.wait_for_policy(self._find_wait))
        if wait.discards_changes:
            self._take_merged_weights(discard_changes=True)
        return JobResult.CONTINUE

    async def _rebase(self) -> JobResult:
        self._take_merged_weights()
        return JobResult.CONTINUE

    async def _publish(self, snapshot: RoundSnapshot) -> JobResult:
        """Compute a fragment and publish it, even if the node begins to stop. Then continue training."""
        learner = self._learner
        rounds = self._rounds
        policy = rounds.policy
        start_s = time.perf_counter()
        try:
            result = policy.compute_update(learner, snapshot, rounds.records, rounds.save_next_state)
        except UpdateWithheld as error:  # The update is not finite, far too large or clearly harmful.
            await self._worker.call(rounds.withhold(str(error)))
            self._take_merged_weights(discard_changes=True)
        else:
            update = rounds.make_update(result)
            await self._worker.call(policy.publish(update, result.delta))
            rounds.count_update(update, ends_round=snapshot.is_over)
            del result
            if not snapshot.is_over:
                return await self._rebase()

        deleting = self._worker.call(rounds.delete_old_states())
        if rounds.state is LoopState.STOPPING and not self._has_unsaved_state:
            await deleting
            return JobResult.STOP
        # Deleting a large file can take a second, so the rebase does not wait for it.
        _, job_result = await asyncio.gather(deleting, self._start_round())
        learner.round_length.record_publishing(time.perf_counter() - start_s - self._waited_s)
        return job_result

    def _take_merged_weights(self, *, discard_changes: bool = False) -> None:
        """Rebase onto the latest merged weights. Drop local progress with `discard_changes`, or if it is spoiled."""
        if not (discard_changes or self._rounds.has_new_weights):
            return
        merged = self._rounds.take_weights()
        if discard_changes or merged.discards_changes:
            self._learner.reset(merged.theta)
            self._rounds.policy.note_discard()
        else:
            self._learner.outer.rebase(merged.theta)
