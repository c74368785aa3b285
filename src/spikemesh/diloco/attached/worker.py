"""Start and stop the node of an attached model. With several ranks, only rank 0 has one."""

from __future__ import annotations

import contextlib
import itertools
import logging
import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Annotated, Any

from blake3 import blake3
from msgspec import Meta

from spikemesh.diloco.attached.description import create_attached_run, describe_model
from spikemesh.diloco.attached.loop_thread import LoopThread
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.attached.trainer import AttachedTrainer
from spikemesh.diloco.model_functions import ATTACHED_MODEL
from spikemesh.diloco.outer import OuterConfig
from spikemesh.diloco.outer.optimizer import Floats
from spikemesh.errors import ModerationError, SpikemeshError, StoreBusy, TicketError
from spikemesh.run.attached_model import AttachConfig
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.config.parsing import find_folder, quote_path, suggest_run_folder
from spikemesh.run.folder import RunFolder
from spikemesh.run.join import prepare_join
from spikemesh.run.keys import get_current_ticket
from spikemesh.run.monitor import alerts, events
from spikemesh.run.node_thread import NodeThread
from spikemesh.run.session import NodeSession
from spikemesh.swarm.codec import decode_ticket
from spikemesh.swarm.crdt import Genesis
from spikemesh.swarm.node import Event, Volunteer
from spikemesh.swarm.node import events as node_events
from spikemesh.utils.config import BaseConfig

logger = logging.getLogger("spikemesh")

QUIET_EXIT_S = 5.0
"""A longer wait for other nodes on exit is logged."""

ROUTINE_EVENTS = (
    alerts.ProgressUpdate,
    events.DownloadingInitialWeights,
    events.NodeReturned,
    events.NodeStarted,
    events.NodeStopped,
    events.NoPeersReachable,
    events.RequestingRun,
    node_events.BucketWasEmpty,
    node_events.PeerConnected,
)
"""The important events that are logged at the level INFO. The others are warnings, which Python shows by default."""


class Settings(BaseConfig, frozen=True, kw_only=True):
    """The validated arguments of `attach`."""

    sync_every: Annotated[int, Meta(ge=1, le=1 << 30)] | None
    workers: Annotated[int, Meta(ge=1)]
    exit_timeout_s: Annotated[float, Meta(ge=0)]
    node_options: dict[str, Any]
    topk_fraction: Annotated[float, Meta(ge=1e-5, le=1)]
    max_change: Annotated[float, Meta(gt=0, le=1e30)] | None
    public: bool


class Worker:
    """A running node whose trainer is the user's loop. Use it from the user's thread.

    The constructor creates or joins the run, and loads the run's weights into the model. The worker is also the node's
    `run.join.Training`, whose methods the node's threads call.
    """

    trainer: AttachedTrainer

    def __init__(self, model: AttachedModel, run: str | Path, folder: Path | None, settings: Settings) -> None:
        with _translate_advice():
            _check_arguments(run, folder, settings)
        self._model = model
        self._settings = settings
        self._description = describe_model(model)
        self._loop, self._is_ready, self._has_reported_failure = LoopThread(), Future[None](), False
        with _translate_advice(), contextlib.ExitStack() as undo:
            undo.callback(self._loop.close)
            self._node = self._join(run, folder) if _is_ticket(run) else self._create_or_resume(Path(run))
            undo.callback(self.abort)
            self._serve(lambda: not (self._is_ready.done() or self._node.done.done()))
            if not self._is_ready.done():
                raise self._explain_failed_start()
            logger.warning("spikemesh: %s", self._summary)  # Otherwise a mistyped folder would go unnoticed.
            try:
                self.ticket = get_current_ticket(self.folder)
            except ModerationError:  # A member can outlive its invite.
                self.ticket = get_current_ticket(self.folder, invite=False)
            self._wait_for_workers()
            undo.pop_all()
        seed = blake3(self._session.node.id + self.trainer.step.to_bytes(8)).digest(4)
        self.data_seed = int.from_bytes(seed) >> 2  # 30 bits, so that adding an epoch or a rank cannot overflow int32.

    def _create_or_resume(self, path: Path) -> NodeThread:
        settings, self.folder = self._settings, RunFolder(path)
        is_new = not self.folder.has_genesis
        self._summary = f"created a new run in {path}{suggest_run_folder(path)}" if is_new else f"resumed {path}"
        try:
            if is_new:
                create_attached_run(
                    self.folder,
                    self._model,
                    self._description,
                    sync_every=settings.sync_every or AttachConfig().sync_every,
                    outer_config=OuterConfig(topk_fraction=settings.topk_fraction),
                    max_change=settings.max_change,
                    public=settings.public,
                    node_options=settings.node_options,
                )
            return self._start_node(path, None)
        except StoreBusy as error:
            raise StoreBusy(
                f"{error} Each worker needs its own folder, so attach a second worker with the "
                f"ticket that `spikemesh ticket {quote_path(path)}` prints."
            ) from error

    def _join(self, ticket: str | Path, folder: Path | None) -> NodeThread:
        candidates = _iter_default_folders(str(ticket)) if folder is None else iter([folder])
        while True:
            path = next(candidates)
            self._summary = f"joined the run; this worker's folder is {path}"
            try:
                return self._start_node(ticket, path)
            except StoreBusy:  # Several workers may share a working directory.
                if folder is not None:
                    raise

    def _start_node(self, run: str | Path, folder: Path | None) -> NodeThread:
        plan = prepare_join(run, folder, self._settings.node_options, training=self, model=ATTACHED_MODEL)
        node = NodeThread(plan, _log_event, is_attached=True)
        self.folder = node.folder
        return node

    def _explain_failed_start(self) -> BaseException:
        if self._node.ended.done() and (error := self._node.ended.exception()):
            return error
        return TicketError("the ticket has no invite. Ask the run's admin for a ticket from `spikemesh admin invite`.")

    def _wait_for_workers(self) -> None:
        def is_incomplete() -> bool:
            node = self._session.node
            num_others = sum(peer.is_training for peer in node.find_members())
            return 1 + num_others < self._settings.workers and not node.ledger.records.num_visible

        if is_incomplete() and self._session.node.role == "admin":
            logger.warning(
                "spikemesh: waiting until %d workers have joined. `spikemesh ticket %s` prints their ticket",
                self._settings.workers,
                quote_path(self.folder.path),
            )
        self._serve(is_incomplete)

    def _serve(self, should_wait: Callable[[], bool]) -> None:
        self._loop.serve(lambda: self._is_running() and should_wait())

    def _is_running(self) -> bool:
        return not self._node.ended.done()

    def after_step(self) -> None:
        self.trainer.after_step(self._is_running)
        if not self._is_running() and not self._has_reported_failure:
            self._has_reported_failure = True
            reason = self._node.ended.exception() or "it has reached its time limit"
            logger.error("spikemesh: training continues alone, because the node has stopped: %s", reason)

    def close(self) -> Worker:
        """Publish the last round, stop the node and load the merged weights. See `Swarm.close`."""
        trainer, timeout_s = self.trainer, self._settings.exit_timeout_s
        try:
            if not trainer.has_stepped and trainer.mirror.has_model_changed():
                logger.warning(
                    "spikemesh: the weights have changed, but the optimizer that was passed to `attach` took no step. "
                    "Nothing was published, and the model keeps its weights"
                )
                return self
            trainer.finish()
            end_s = time.monotonic() + timeout_s
            self._serve(lambda: not (trainer.is_flushed or (trainer.is_blocked and time.monotonic() > end_s)))
            if trainer.is_flushed and self._is_running():
                self._wait_for_delivery(timeout_s)
            self._node.request_stop()
            self._serve(lambda: True)
        finally:
            self.abort()
        self._node.ended.result()
        if trainer.is_flushed:
            ledger = self._session.node.ledger
            trainer.reset(ledger.materialize(ledger.replica.accumulator))
            trainer.mirror.overwrite_model()
            self.digest = ledger.replica.accumulator.digest.hex()
        else:
            logger.warning("spikemesh: the last round was not published, so the model keeps this worker's own weights")
        return self

    def _wait_for_delivery(self, timeout_s: float) -> None:
        work = self._session.node.finish_training(wait_for_others=self._settings.workers > 1)
        delivery, end_s = self._node.submit(work), time.monotonic() + timeout_s
        self._serve(lambda: not delivery.done() and time.monotonic() < min(end_s, end_s - timeout_s + QUIET_EXIT_S))
        if not delivery.done() and timeout_s > QUIET_EXIT_S:
            logger.warning("spikemesh: waiting up to %g s for workers that are still training or offline", timeout_s)
        self._serve(lambda: not delivery.done() and time.monotonic() < end_s)
        if delivery.cancel():
            logger.warning(
                "spikemesh: stopped waiting for the other workers after %g s. To exchange the remaining updates, run "
                "`spikemesh admin sync %s` while one of them is running",
                timeout_s,
                quote_path(self.folder.path),
            )

    def abort(self) -> None:
        """Stop the node without touching the model."""
        self._node.request_stop()
        self._loop.close()
        self._node.ended.exception()

    # --- In the node's threads

    @property
    def evaluator(self) -> Callable[[Floats], float] | None:
        return self._evaluate if self._model.can_evaluate else None

    def _evaluate(self, theta: Floats) -> float:
        self._is_ready.result(timeout=0)  # After a `TimeoutError`, a guest submits its update again.
        return self.trainer.compute_loss(theta)

    state_bytes = 0
    """An attached model saves no training state."""

    def accept_run(self, genesis: Genesis) -> Worker:
        self._description.check_matches(genesis)
        return self

    def make_volunteer(self, session: NodeSession) -> Volunteer:
        self._session = session
        if self._is_ready.done():
            return self.trainer.make_volunteer(session)
        replica = session.node.ledger.replica
        self.digest = replica.accumulator.digest.hex()
        theta = session.node.ledger.materialize(replica.accumulator)
        self.trainer = AttachedTrainer(self._model, self._loop, session, theta, self._settings.sync_every)
        volunteer = self.trainer.make_volunteer(session)
        self._loop.call(self._load)
        return volunteer

    def _load(self) -> None:
        self.trainer.load(self._session.node.ledger.genesis)
        self._is_ready.set_result(None)


def _check_arguments(run: str | Path, folder: Path | None, settings: Settings) -> None:
    """Refuse unusable arguments before the model is described, which hashes all of its frozen weights."""
    NodeConfig().with_options(settings.node_options)
    if _is_ticket(run):
        decode_ticket(str(run))
        return
    if folder is not None and folder != Path(run):
        raise ValueError(f"`folder` applies only to a ticket, but `run` is the folder {run}")
    run_folder = RunFolder(Path(run))
    if not run_folder.has_genesis:
        run_folder.require_new()


def _is_ticket(run: str | Path) -> bool:
    """Return whether `run` looks like a ticket, even a damaged one, and not like a folder such as "spikemesh-run"."""
    text = "".join(str(run).split()).lower()
    return bool(re.search(r"^\W?spikemesh\d[a-z2-7]{24}|[a-z2-7]{80}", text)) and not find_folder(run)


@contextlib.contextmanager
def _translate_advice() -> Iterator[None]:
    """Make errors that are shared with the command line name the arguments of `attach` instead of flags."""
    try:
        yield
    except SpikemeshError as error:
        error.args = (str(error).replace("--bucket", "`buckets=[...]`").replace("--folder", "`folder`"),)
        raise


def _iter_default_folders(ticket: str) -> Iterator[Path]:
    name = decode_ticket(ticket).run_id.hex()[:12]
    return (Path("runs", name if number == 1 else f"{name}-{number}") for number in itertools.count(1))


def _log_event(event: Event) -> None:
    is_problem = event.is_important and not isinstance(event, ROUTINE_EVENTS)
    level = logging.WARNING if is_problem else logging.INFO if event.is_important else logging.DEBUG
    logger.log(level, "spikemesh: %s", event)
