"""Drive the node of an attached model, from its start to its exit. With several ranks, only rank 0 has one.

Three threads take part. The user's thread trains, and calls `AttachedNode`. The node's thread talks to peers, and calls
`AttachedTraining`. A third thread runs the step hook's jobs, such as publishing a round, on the `Mirror`, which is a
float32 copy of the weights.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from enum import Enum, auto
from pathlib import Path

from torch import Tensor

from spikemesh.diloco.attached.description import describe_model
from spikemesh.diloco.attached.learner import AttachedLearner
from spikemesh.diloco.attached.losses import LossRequests, report_final_loss
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.attached.round_length import RoundLength
from spikemesh.diloco.attached.start import Settings, check_arguments, create_or_resume, is_ticket, join, read_ticket
from spikemesh.diloco.attached.step_log import StepLog
from spikemesh.diloco.attached.training import AttachedTraining, Service
from spikemesh.diloco.hook import StepHook
from spikemesh.diloco.loop_calls import make_loop_error
from spikemesh.diloco.rounds.worker import StepReport
from spikemesh.errors import TicketError
from spikemesh.utils.units import quote_path

logger = logging.getLogger("spikemesh")

MAX_WAIT_S = 30.0
"""The longest that one step waits for a job. It waits only for computation and the disk, never for the network."""

POLL_S = 0.002
"""How often a step that waits checks on the job."""

IDLE_POLL_S = 0.02
"""How often the user's thread checks on the node while it waits for other workers."""

QUIET_EXIT_S = 5.0
"""A longer wait for other nodes on exit is logged."""

MAX_BLOCKED_AFTER_ERROR_S = 10.0
"""The longest that an error in the loop waits for permission to publish, such as a sealer's verdict."""


class Ending(Enum):
    """Why a worker leaves. It waits for other workers only if it has `FINISHED`."""

    FINISHED = auto()
    FAILED = auto()
    """The loop has raised an exception, or was stopped with Ctrl-C."""
    ABANDONED = auto()
    """A new call of `attach` takes over. The old `evaluate` may refer to a variable that holds the new model now."""


class AttachedNode:
    """A running node that serves the user's loop. Use it from the user's thread.

    The constructor creates or joins the run, and loads the run's weights into the model.
    """

    learner: AttachedLearner

    def __init__(self, model: AttachedModel, run: str | Path, folder: Path | None, settings: Settings) -> None:
        check_arguments(run, folder, settings.node_options)
        self._settings = settings
        self._losses = LossRequests(lambda theta: self.learner.compute_loss(theta), may_evaluate=model.can_evaluate)
        self._training = AttachedTraining(describe_model(model), self._losses, settings.sync_every)
        self._step_log = StepLog()
        self._has_reported_failure = False
        with contextlib.ExitStack() as undo:
            undo.callback(self._losses.close)
            if is_ticket(run):
                self._thread, summary = join(run, folder, self._training, settings)
            else:
                self._thread, summary = create_or_resume(Path(run), model, self._training, settings, undo)
            undo.callback(self.abort)
            self.folder = self._thread.folder
            self._start_training(model)
            logger.warning("spikemesh: %s", summary)  # Otherwise a mistyped folder would go unnoticed.
            self.ticket = read_ticket(self.folder)
            self._wait_for_workers()
            undo.pop_all()
        self.data_seed = self._session.derive_data_seed(self.learner.step)

    def _start_training(self, model: AttachedModel) -> None:
        """Wait until the node has caught up with the run, and load the merged weights into the model."""
        while (service := self._training.service) is None:
            if not self._thread.may_train:
                raise self._explain_failed_start()
            time.sleep(POLL_S)
        ledger = service.session.node.ledger
        replica = ledger.replica
        self.digest = replica.digest.hex()
        theta = ledger.materialize(replica.accumulator)
        round_length = RoundLength.for_run(ledger.genesis, self._settings.sync_every)
        self.learner = AttachedLearner(model, service.session, theta, round_length, self._losses.ask)
        self.learner.buffers.load(replica)
        self._training.learner = self.learner
        self._start_hook(service)

    def _start_hook(self, service: Service) -> None:
        self._session, self._jobs = service
        self._hook = StepHook(self.learner, self._jobs.worker, self._jobs.start)
        self._hook.start()

    def _explain_failed_start(self) -> BaseException:
        error = self._thread.ended.exception() if self._thread.ended.done() else None
        if error is not None:
            return error
        # The node is still running, so it has not failed. It may only follow the run.
        return TicketError("the ticket has no invite. Ask the run's admin for a ticket with an invite.")

    def _wait_for_workers(self) -> None:
        node = self._session.node

        def is_group_complete() -> bool:
            num_others = sum(peer.is_training for peer in node.find_members())
            return 1 + num_others >= self._settings.workers

        def has_run_started() -> bool:
            return node.ledger.records.num_visible > 0

        def is_incomplete() -> bool:
            return not is_group_complete() and not has_run_started()  # The others may have come and gone.

        if has_run_started() and not is_group_complete():
            logger.warning(
                "spikemesh: the run has already started, so this worker does not wait until %d are connected. Workers "
                "that never meet end with different weights. To start together again, use a new folder",
                self._settings.workers,
            )
        elif is_incomplete() and node.admin is not None:
            # The script is blocked here, so the user needs a command for another terminal.
            command = f"`spikemesh ticket {quote_path(self.folder.path)}`"
            logger.warning(
                "spikemesh: waiting until %d workers have joined. %s prints their ticket",
                self._settings.workers,
                command,
            )
        self._wait_while(is_incomplete)

    def _is_running(self) -> bool:
        return not self._thread.ended.done()

    def _wait_while(self, should_wait: Callable[[], bool], poll_s: float = IDLE_POLL_S) -> None:
        """Keep the hook going without taking steps, while the node runs and `should_wait()` is true."""
        while self._is_running() and should_wait():
            time.sleep(poll_s)
            self._sync()

    def _sync(self, report: StepReport | None = None) -> None:
        """Measure the losses that other threads are waiting for, and call the hook. `report` describes a new step."""
        self._losses.answer()
        service = self._training.service
        if not self.learner.is_mirror_intact:
            self._jobs.fail(make_loop_error())
        elif service is not None and service.jobs is not self._jobs:  # The node has restarted with a new key.
            self.learner.use_session(service.session)
            self._start_hook(service)
        if not self._jobs.is_open:
            return
        if report is None:
            self._hook.sync()
        else:
            self._hook.after_step(report)
        detector = self._jobs.worker.detector
        if self.learner.is_finishing and self._hook.job is None and detector.is_check_due:
            detector.check(self._losses.measure)

    def _is_too_far_ahead(self) -> bool:
        """Return whether the loop must wait for a job before it takes another step."""
        is_ahead = self._hook.is_too_far_ahead(self.learner.round_length.max_lag_steps)
        return is_ahead and not self._jobs.worker.rounds.is_blocked

    def log(self, loss: float | Tensor | None, num_tokens: int) -> None:
        self.learner.num_tokens += num_tokens
        self._step_log.num_tokens += num_tokens
        if loss is not None:
            self._step_log.record_loss(loss)

    def after_step(self) -> None:
        round_length = self.learner.round_length
        round_length.end_step(time.monotonic())
        self.learner.step += 1
        self._sync(self._step_log.take_report())
        end_s = time.monotonic() + MAX_WAIT_S
        self._wait_while(lambda: self._is_too_far_ahead() and time.monotonic() < end_s, POLL_S)
        if self._hook.publishing_s is not None:
            round_length.record_publishing(self._hook.publishing_s)
            self._hook.publishing_s = None
        round_length.start_step(time.monotonic())
        if not self._is_running() and not self._has_reported_failure:
            self._has_reported_failure = True
            reason = self._thread.ended.exception() or "it has reached its time limit"
            logger.error("spikemesh: training continues alone, because the node has stopped: %s", reason)

    def close(self, ending: Ending) -> AttachedNode:
        """Publish the last round, stop the node and load the merged weights. See `Swarm.close`."""
        learner = self.learner
        timeout_s = self._settings.exit_timeout_s
        blocked_s = timeout_s if ending is Ending.FINISHED else min(timeout_s, MAX_BLOCKED_AFTER_ERROR_S)
        self._losses.keep_errors()
        if ending is Ending.ABANDONED:
            self._losses.may_evaluate = False
        try:
            if not learner.has_stepped and learner.mirror.has_model_changed():
                logger.warning(
                    "spikemesh: the weights have changed, but the optimizer that was passed to `attach` took no step. "
                    "Nothing was published, and the model keeps its weights"
                )
                return self
            is_flushed = self._publish_last_round(blocked_s)
            if is_flushed and self._is_running():
                self._wait_for_delivery(wait_for_others=ending is Ending.FINISHED and self._settings.workers > 1)
            self._thread.request_stop()
            self._wait_while(self._is_running)  # Its last job may need a loss, which only this thread can measure.
        finally:
            self.abort()
        self._thread.ended.result()
        learner.finish()
        if is_flushed:
            self._load_merged_weights()
            report_final_loss(self._jobs.worker, self._losses, self.folder)
        else:
            logger.warning("spikemesh: the last round was not published, so the model keeps this worker's own weights")
        if self._losses.kept_error is not None and ending is Ending.FINISHED:  # Else it would hide the loop's error.
            raise self._losses.kept_error
        return self

    def _load_merged_weights(self) -> None:
        ledger = self._session.node.ledger
        replica = ledger.replica
        self.learner.outer_optimizer.reset(ledger.materialize(replica.accumulator))
        self.learner.mirror.overwrite_model()
        self.learner.buffers.load(replica)
        self.digest = replica.digest.hex()

    def _publish_last_round(self, timeout_s: float) -> bool:
        """Return whether all training has been published, or was discarded by a rollback or the self-check."""
        self.learner.is_finishing = True
        end_s = time.monotonic() + timeout_s

        def is_flushed() -> bool:
            is_publishing = self._hook.job is not None
            has_unpublished_steps = self.learner.is_round_over  # While finishing, any step completes a round.
            was_cut_short = self._hook.is_done
            return not (is_publishing or has_unpublished_steps or was_cut_short)

        def has_timed_out() -> bool:
            return self._jobs.worker.rounds.is_blocked and time.monotonic() > end_s

        self._sync()
        self._wait_while(lambda: not (is_flushed() or has_timed_out()))
        return is_flushed()

    def _wait_for_delivery(self, *, wait_for_others: bool) -> None:
        delivery = self._thread.submit(self._session.node.finish_training(wait_for_others=wait_for_others))
        timeout_s = self._settings.exit_timeout_s
        start_s = time.monotonic()

        def has_failed() -> bool:
            return wait_for_others and self._losses.kept_error is not None

        def wait_until(end_s: float) -> None:
            self._wait_while(lambda: not (delivery.done() or has_failed()) and time.monotonic() < end_s)

        wait_until(start_s + min(timeout_s, QUIET_EXIT_S))
        if not (delivery.done() or has_failed()) and timeout_s > QUIET_EXIT_S:
            logger.warning("spikemesh: waiting up to %g s for workers that are still training or offline", timeout_s)
        wait_until(start_s + timeout_s)
        if has_failed():
            delivery.cancel()
            self._wait_for_delivery(wait_for_others=False)
        elif delivery.cancel():
            logger.warning(
                "spikemesh: stopped waiting for the other workers after %g s. To exchange the remaining updates, run "
                "%s while one of them is running",
                timeout_s,
                f"`spikemesh admin sync {quote_path(self.folder.path)}`",
            )

    def abort(self) -> None:
        """Stop the node without touching the model."""
        self._thread.request_stop()
        self._losses.close()
        self._thread.wait_until_ended()
