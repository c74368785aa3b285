"""Drive the node of an attached model, from its start to its exit. With several ranks, only rank 0 has one.

`Swarm` creates an `AttachedNode`, and calls `after_step` after each optimizer step and `close` at the end. `close`
publishes the unfinished round, waits until other nodes have it, stops the node and loads the merged weights.

Three threads take part. The user's thread trains, and runs all code in this file. The node's thread talks to peers, and
calls `AttachedTraining`. A third thread runs the step hook's *jobs*, such as publishing a round, on the *mirror*, which
is a float32 copy of the weights. The other two may need a held-out loss, which only the user's thread can measure. That
is why the waits during training and closing keep calling `_sync`.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from enum import Enum, auto
from pathlib import Path

import msgspec
from torch import Tensor

from spikemesh.diloco.attached.description import describe_model
from spikemesh.diloco.attached.hooks import REPLAY_HINT
from spikemesh.diloco.attached.local_model import AttachedLocalModel
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.attached.pacing import Pacer
from spikemesh.diloco.attached.start import Settings, check_arguments, create_or_resume, is_ticket, join, read_ticket
from spikemesh.diloco.attached.step_log import StepLog
from spikemesh.diloco.attached.training import AttachedTraining, Service
from spikemesh.diloco.attached_model import format_names
from spikemesh.diloco.drift_correction import DriftCorrection
from spikemesh.diloco.hook import StepHook
from spikemesh.errors import DataError, SpikemeshError, StoreError, TicketError, TrafficLimitReached
from spikemesh.notices import Code, Notice, log_notice
from spikemesh.utils.units import ID_DIGITS, quote_path

MAX_WAIT_S = 30.0
"""The longest that one step waits for a job. It waits only for computation and the disk, never for the network."""

POLL_S = 0.002
"""How often a step that waits checks on the job."""

IDLE_POLL_S = 0.02
"""How often the user's thread checks on the node while it waits for other workers."""

QUIET_EXIT_S = 5.0
"""A longer wait for other nodes on exit is logged."""

MAX_BLOCKED_AFTER_ERROR_S = 10.0
"""The longest that an error in the loop waits for permission to publish, such as room in the disk budget."""

INTERRUPTED = "the training loop was interrupted while its weights were replaced"


class Ending(Enum):
    """Why a worker leaves. It waits for other workers only if it has `FINISHED`."""

    FINISHED = auto()
    FAILED = auto()
    """The loop has raised an exception, or was stopped with Ctrl-C."""
    ABANDONED = auto()
    """A new call of `attach` takes over. The old `evaluate` may refer to a variable that holds the new model now."""
    UNSEEN_STEPS = auto()
    """A CUDA graph may have taken steps that nobody has reported. They must be neither published nor overwritten."""


class AttachedNode:
    """A running node that serves the user's loop. Use it from the user's thread.

    The constructor creates or joins the run, and loads the run's weights into the model.
    """

    def __init__(self, model: AttachedModel, run: str | Path, folder: Path | None, settings: Settings) -> None:
        check_arguments(run, folder, settings.node_options)
        self._settings = settings
        self._training = AttachedTraining(describe_model(model), settings.sync_every)
        self._step_log = StepLog()
        self._has_reported_failure = False
        self._is_closing = False
        self._evaluation_error: BaseException | None = None
        with contextlib.ExitStack() as undo:
            if is_ticket(run):
                self._thread, summary = join(run, folder, self._training, settings)
            else:
                self._thread, summary = create_or_resume(Path(run), model, self._training, settings, undo)
            undo.callback(self.abort)
            self.folder = self._thread.folder
            self._start_training(model)
            # This is a warning, which is shown by default, so that a mistyped folder does not go unnoticed.
            log_notice(Notice.warning(Code.ATTACHED, summary, path=str(self.folder.path)))
            self.ticket = read_ticket(self.folder)
            self._wait_for_workers()
            undo.pop_all()
        self.data_seed: int = self._service.session.derive_data_seed(self.learner.step)

    def _start_training(self, model: AttachedModel) -> None:
        """Wait until the node has caught up with the run, and load the merged weights into the model."""
        while (service := self._training.service) is None:
            if not self._thread.may_train:
                raise self._explain_failed_start()
            time.sleep(POLL_S)
        round_length = self._training.make_round_length(service.session.node.ledger.genesis)
        self._model = AttachedLocalModel(model, service.session, round_length)
        self.learner = self._model.learner
        self._training.learner = self.learner
        self._start_hook(service)

    def _start_hook(self, service: Service) -> None:
        """Train for the node of `service` from now on."""
        session = service.session
        self._hook = StepHook(self.learner, service.worker, service.jobs.start)
        self._pacer = Pacer(session.node, self.learner.round_length, self._settings.pace_timeout_s)
        try:
            self._service = service
            self._model.node = session.node
            self.learner.drift_correction = DriftCorrection(session.node, self.learner.outer, session.folder.path)
            self._hook.start()
        except Exception as error:  # noqa: BLE001 - like the error of a job, it stops the node and not the user's loop
            service.jobs.fail(error)
        except BaseException:  # After Ctrl-C, the mirror may be half rebased, so nothing more may be published.
            service.jobs.fail(DataError(INTERRUPTED))
            raise

    @property
    def digest(self) -> str:
        return self._model.digest

    def _explain_failed_start(self) -> BaseException:
        error = self._thread.ended.exception() if self._thread.ended.done() else None
        if error is not None:
            return error
        # The node is running but refuses to train, which it does if it has no invite.
        return TicketError("the ticket has no invite. Ask the run's admin for a ticket with an invite.")

    def _wait_for_workers(self) -> None:
        """Block until the group of `workers` is connected, unless the run already has updates."""
        node = self._service.session.node
        num_workers = self._settings.workers

        def is_group_complete() -> bool:
            num_others = sum(peer.is_training for peer in node.find_members())
            return 1 + num_others >= num_workers

        def has_run_started() -> bool:
            return node.ledger.records.num_visible > 0

        def is_incomplete() -> bool:
            return not is_group_complete() and not has_run_started()  # The others may have come and gone.

        if has_run_started() and not is_group_complete():
            text = (
                f"the run has already started, so this worker does not wait until {num_workers} are connected. Workers "
                "that never meet end with different weights"
            )
            hint = "To start together again, use a new folder."
            log_notice(Notice.warning(Code.RUN_ALREADY_STARTED, text, hint=hint, num_workers=num_workers))
        elif is_incomplete() and node.admin is not None:
            # The script is blocked here, so the user needs a command for another terminal.
            hint = f"`spikemesh ticket {quote_path(self.folder.path)}` prints their ticket."
            text = f"waiting until {num_workers} workers have joined"
            log_notice(Notice.warning(Code.WAITING_FOR_WORKERS, text, hint=hint, num_workers=num_workers))
        self._wait_while(is_incomplete)

    def _is_running(self) -> bool:
        return not self._thread.ended.done()

    def _wait_while(self, should_wait: Callable[[], bool], poll_s: float = IDLE_POLL_S) -> None:
        """Keep the hook going without taking steps, while the node runs and `should_wait()` is true."""
        while self._is_running() and should_wait():
            time.sleep(poll_s)
            self._sync()

    def _sync(self) -> None:
        """Measure the losses that other threads are waiting for, and call the hook."""
        with self._keep_evaluation_error():
            self.learner.loss_requests.answer()
        latest_service = self._training.service
        assert latest_service is not None
        if not self.learner.is_intact:
            latest_service.jobs.fail(DataError(INTERRUPTED))
        elif latest_service is not self._service:  # The node has restarted with a new key.
            self._start_hook(latest_service)
        if not self._service.is_open:
            return
        self._hook.sync()
        if self.learner.is_finishing and self._hook.job is None and self._service.worker.loss_monitor.is_check_due:
            self._check_merged_loss()

    def _check_merged_loss(self) -> None:
        with self._keep_evaluation_error():
            self._service.worker.loss_monitor.check(self.learner.measure_loss)

    @contextlib.contextmanager
    def _keep_evaluation_error(self) -> Iterator[None]:
        """While closing, postpone an error in `evaluate`, or Ctrl-C, so that the last round is still published."""
        try:
            yield
        except BaseException as error:
            if not self._is_closing:
                raise
            self._evaluation_error = error
            self.learner.can_evaluate = False

    def _is_too_far_ahead(self) -> bool:
        """Return whether the loop must wait for a job before it takes another step."""
        return self._hook.is_too_far_ahead and not self._service.is_blocked

    def log(self, loss: float | Tensor | None, num_tokens: int) -> None:
        self._step_log.num_tokens += num_tokens
        if loss is not None:
            self._step_log.record_loss(loss)

    def after_step(self) -> None:
        round_length = self.learner.round_length
        round_length.end_step(time.perf_counter())
        self._hook.count_step(self._step_log.take_report())
        self._sync()
        end_s = time.perf_counter() + MAX_WAIT_S
        self._wait_while(lambda: self._is_too_far_ahead() and time.perf_counter() < end_s, POLL_S)
        if self._settings.workers > 1:
            self._wait_for_slower_workers()
        round_length.start_step(time.perf_counter())
        if not self._is_running() and not self._has_reported_failure:
            self._has_reported_failure = True
            reason = self._thread.ended.exception() or "`spikemesh stop` or its time limit has ended it"
            text = f"training continues alone, because the node has stopped: {reason}"
            log_notice(Notice.error(Code.TRAINING_WITHOUT_NODE, text, reason=str(reason)))

    def raise_if_differing(self) -> None:
        self._model.local.raise_if_differing()

    def _wait_for_slower_workers(self) -> None:
        while self._is_running() and self._pacer.must_wait(self.learner.step):
            start_s = time.perf_counter()
            time.sleep(IDLE_POLL_S)
            self._sync()
            self._pacer.record_wait(self.learner.step, time.perf_counter() - start_s)

    def close(self, ending: Ending) -> AttachedNode:
        """Publish the last round, stop the node and load the merged weights. See `Swarm.close`."""
        learner = self.learner
        timeout_s = self._settings.exit_timeout_s
        blocked_s = timeout_s if ending is Ending.FINISHED else min(timeout_s, MAX_BLOCKED_AFTER_ERROR_S)
        self._is_closing = True
        if ending is Ending.ABANDONED or learner.has_evaluation_failed:
            learner.can_evaluate = False
        learner.round_tokens += self._step_log.take_report().num_tokens  # They were logged after the last step.
        try:
            if ending is Ending.UNSEEN_STEPS:
                return self
            if not self._model.has_stepped and self._model.has_changed():
                text = (
                    "the weights have changed, but the optimizer that was passed to `attach` took no step. Nothing was "
                    "published, and the model keeps its weights"
                )
                log_notice(Notice.warning(Code.NO_STEP_TAKEN, text, hint=REPLAY_HINT))
                return self
            is_flushed = self._publish_last_round(blocked_s)
            if is_flushed and self._is_running():
                self._wait_for_delivery(wait_for_others=ending is Ending.FINISHED and self._settings.workers > 1)
            self._thread.request_stop()
            self._wait_while(self._is_running)  # Its last job may need a loss, which only this thread can measure.
        finally:
            self.abort()
        with contextlib.suppress(TrafficLimitReached):  # Like the time limit, it is no failure of the script.
            self._thread.ended.result()
        self._model.finish()
        if (forgery := self._find_forgery()) is not None:
            raise forgery
        if unpublished := self._model.list_unpublished_buffers():
            text = (
                f"you have changed {format_names(unpublished)}, but the optimizer took no step. Nothing was published, "
                "and the merged model was not loaded, so that the model keeps your values"
            )
            hint = "Change buffers after the `with` block, or take a step to publish them."
            log_notice(Notice.warning(Code.NO_STEP_TAKEN, text, hint=hint, names=unpublished))
        elif is_flushed:
            self._model.load_merged_model()
            self._report_final_loss()
        else:
            text = "the last round was not published, so the model keeps this worker's own weights"
            log_notice(Notice.warning(Code.LAST_ROUND_UNPUBLISHED, text))
        if self._evaluation_error is not None and ending is Ending.FINISHED:  # Else it would hide the loop's error.
            raise self._evaluation_error
        return self

    def _find_forgery(self) -> SpikemeshError | None:
        """Return the error that keeps a script from taking a forged model for its result."""
        session = self._service.session
        wrong = session.node.ledger.sum_check.wrong
        if wrong is None or not session.config.pause_on_harm:
            return None
        folder = quote_path(self.folder.path)
        return SpikemeshError(
            f"the key {wrong.signer.hex()[:ID_DIGITS]} has signed a model that is not the sum of its updates, so this "
            "worker has stopped publishing, and your model may contain that forgery.",
            hint=f"`spikemesh status {folder}` says how the admin can repair the run. To use it regardless, run "
            f"`spikemesh config {folder} --set pause-on-harm=false`, and attach again.",
        )

    def _report_final_loss(self) -> None:
        """Measure the final model, save the result for `status`, and warn if it is clearly worse than the best."""
        if not self.learner.can_evaluate:
            return
        self._check_merged_loss()
        statistics = self._service.worker.statistics()
        with contextlib.suppress(StoreError):  # The warning does not depend on the disk.
            saved = self.folder.read_statistics()
            if saved is not None:
                self.folder.write_statistics(msgspec.structs.replace(saved, worker=statistics))
        rise = self._service.worker.loss_monitor.describe_rise()
        if rise is not None:
            log_notice(Notice.warning(Code.FINAL_LOSS_RISEN, f"at the end, {rise.text}", hint=rise.hint, **rise.fields))

    def _publish_last_round(self, timeout_s: float) -> bool:
        """Return whether all training has been published, or was discarded by a rollback or the self-check."""
        self.learner.is_finishing = True
        end_s = time.perf_counter() + timeout_s

        def is_flushed() -> bool:
            is_publishing = self._hook.job is not None
            has_unpublished_steps = self.learner.is_round_over  # While finishing, any step completes a round.
            was_cut_short = self._hook.is_done
            return not (is_publishing or has_unpublished_steps or was_cut_short)

        def has_timed_out() -> bool:
            return self._service.is_blocked and time.perf_counter() > end_s

        self._sync()
        self._wait_while(lambda: not (is_flushed() or has_timed_out()))
        return is_flushed()

    def _wait_for_delivery(self, *, wait_for_others: bool) -> None:
        """Wait up to `exit_timeout_s` until this worker's updates are delivered, and maybe until the others finish."""
        delivery = self._thread.submit(self._service.session.node.finish_training(wait_for_others=wait_for_others))
        timeout_s = self._settings.exit_timeout_s
        start_s = time.perf_counter()

        def has_failed() -> bool:
            return wait_for_others and self._evaluation_error is not None

        def wait_until(end_s: float) -> None:
            self._wait_while(lambda: not (delivery.done() or has_failed()) and time.perf_counter() < end_s)

        wait_until(start_s + min(timeout_s, QUIET_EXIT_S))
        if not (delivery.done() or has_failed()) and timeout_s > QUIET_EXIT_S:
            text = f"waiting up to {timeout_s:g} s for workers that are still training or offline"
            log_notice(Notice.warning(Code.WAITING_ON_EXIT, text, timeout_s=timeout_s))
        wait_until(start_s + timeout_s)
        if has_failed():
            delivery.cancel()
            self._wait_for_delivery(wait_for_others=False)
        elif delivery.cancel():
            text = f"stopped waiting for the other workers after {timeout_s:g} s"
            command = f"`spikemesh admin sync {quote_path(self.folder.path)}`"
            hint = f"To exchange the remaining updates, run {command} while one of them is running."
            log_notice(Notice.warning(Code.EXIT_TIMED_OUT, text, hint=hint, timeout_s=timeout_s))

    def abort(self) -> None:
        """Stop the node without touching the model."""
        self._thread.request_stop()
        if self._training.learner is not None:
            self._training.learner.loss_requests.close()
        self._thread.wait_until_ended()
