"""Join a run in two steps: `prepare_join` validates the inputs, then `run_node` runs the node until it stops.

A new node joins with a ticket. A node that has joined before needs only its folder. `spikemesh join` and `NodeThread`
call `run_node`, which opens the node and starts its tasks (`_run_tasks`): syncing, monitoring, answering the admin's
commands and, if the caller has supplied a `Training`, training. A node that does not train *follows* the run: it only
stores and forwards updates.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Protocol

from spikemesh.errors import (
    DuplicateKey,
    StateDamaged,
    StoreError,
    TrafficLimitReached,
    first_expected_error,
    missing_packages,
    require_extras,
)
from spikemesh.notices import Code, Notice, name_folder_in_errors
from spikemesh.run.admin.mailbox import serve_commands
from spikemesh.run.config.limits import LiveConfig
from spikemesh.run.config.node_config import FILE_NAME as CONFIG
from spikemesh.run.config.node_config import NodeConfig, decode_dataset, decode_path
from spikemesh.run.config.parsing import parse_duration
from spikemesh.run.costs.capacity import check_join
from spikemesh.run.costs.consent import Consent, accept_costs
from spikemesh.run.costs.rest import RestEnded, rest
from spikemesh.run.costs.traffic import TrafficMeter
from spikemesh.run.costs.usage import Costs, TrainingUsage, describe_usage, estimate_costs
from spikemesh.run.damage import Recovery
from spikemesh.run.download.bootstrap import Contact, Overview, make_contact
from spikemesh.run.download.waiting import TicketChanged, TimeLimit, Waiter
from spikemesh.run.folder import FolderCleanup, RunFolder
from spikemesh.run.keys import keep_ticket_current, renew_identity, will_be_guest
from spikemesh.run.model_functions import ModelFunctions
from spikemesh.run.monitor.event_log import log_event
from spikemesh.run.monitor.health import describe_finished
from spikemesh.run.monitor.recorder import Recorder
from spikemesh.run.restore.set_aside import set_state_aside
from spikemesh.run.session import NodeSession, Worker
from spikemesh.run.startup import connect_to_run, open_node
from spikemesh.run.target import check_has_route, check_own_address, choose_relay, resolve_target
from spikemesh.swarm.clock import SystemClock
from spikemesh.swarm.crdt import UNCHANGED, Genesis, Roster, Settings
from spikemesh.swarm.crdt.moderation import AddSealer
from spikemesh.swarm.events import EventBus, Listener
from spikemesh.swarm.node import Node
from spikemesh.utils.files.hub import check_dataset_exists
from spikemesh.utils.files.os_errors import check_can_make_folder
from spikemesh.utils.units import format_token_progress, quote_path

LAST_UPLOAD_TIMEOUT_S = 10.0
"""How long a stopping node keeps uploading its updates to its buckets."""


class Training(Protocol):
    """How a node will train: with the built-in trainer (`TrainingRequest`), or in the user's loop (`attach`)."""

    def accept_run(self, genesis: Genesis, settings: Settings) -> RunTraining | None:
        """Adapt to the run before its weights are downloaded. Return None to only follow it, or raise to refuse it."""


class RunTraining(Protocol):
    """How a node trains the run that it has accepted."""

    @property
    def state_bytes(self) -> int:
        """The size of the training state that is saved after each round."""

    def estimate_usage(self, genesis: Genesis, settings: Settings) -> TrainingUsage | None:
        """Return what training will use of this machine, if that is known."""

    async def make_worker(self, session: NodeSession) -> Worker:
        """Return the worker that serves the training loop. The node has caught up with its peers by then."""


@dataclass(frozen=True, kw_only=True)
class JoinPlan:
    """Everything that `run_node` needs, validated by `prepare_join`."""

    folder: RunFolder
    config: NodeConfig
    model: ModelFunctions
    contact: Contact | None
    """The content of the ticket. None when resuming from a folder that has not saved one."""
    training: Training | None
    """None if the node does not train."""
    cleanup: FolderCleanup | None = None
    """Deletes the new node's files if the node stops before it has downloaded the run's description."""
    check_run: Callable[[Genesis], None] | None = None
    start_s: float | None = None
    """The `Clock.boottime_s` from which a time limit counts, if an earlier process has started the node."""
    may_rest: bool = True
    """Whether the node waits for the next month at its limit of traffic, instead of raising `TrafficLimitReached`."""
    is_alone: bool = False
    """Whether the node opens no socket."""


class _ConfigSaver:
    """Saves a node's options once, so that a restart in the same process does not undo `spikemesh config`."""

    def __init__(self, config: LiveConfig) -> None:
        self._config = config
        self._has_saved = False

    def save(self, folder: RunFolder) -> None:
        if not self._has_saved or not (folder.path / CONFIG).exists():
            folder.write_config(self._config.read())
        self._has_saved = True


def prepare_join(
    run: str | Path,
    folder: Path | None,
    options: Mapping[str, object],
    prepare_training: Callable[[RunFolder, NodeConfig], Training],
    *,
    model: ModelFunctions,
    check_run: Callable[[Genesis], None] | None = None,
) -> JoinPlan:
    """Resolve the node's folder and options and sample its own dataset, without writing files or contacting peers.

    Args:
        run: A ticket, the URL of a public run's page, or the folder of a run that was created or joined before.
        folder: The node's folder when `run` is a ticket or a URL. None means `get_default_folder`.
        options: Values by their name in `config.toml`. They override the options saved in the folder. A ticket
            changes none of them. Its relays apply only if neither `options` nor the folder names any.
        prepare_training: Called with the node's folder and options, unless these say that the node does not train.
        model: The functions through which the node judges updates and samples the model.
        check_run: Called as soon as the genesis is known: now, or after its download. It raises to refuse the run.

    Raises:
        TicketError: If `run` is neither a usable ticket nor a run's folder.
        DataError: If the dataset cannot be used.
    """
    if missing_packages("node"):
        # Name all missing optional packages in one error. The saved options cannot be read without the "node" extra,
        # so assume that the node will train and needs the "train" extra too, unless `options` says otherwise.
        require_extras("node", *(["train"] if options.get("train", True) else []))
    target = resolve_target(run, folder)
    run_folder = target.folder
    config = run_folder.read_config().with_options(options)
    contact = cleanup = None
    if target.ticket is not None:
        contact = make_contact(target.ticket, run_folder, target.ticket_url, target.link_secret)
        cleanup = FolderCleanup(run_folder)
    check_can_make_folder(run_folder.path)
    check_own_address(config.bind)
    check_loggers(config)
    if target.ticket is not None and contact is not None:
        # A saved ticket must not keep the node from starting, because only then can it read a corrected page.
        if contact.origin is None or contact.origin != run_folder.read_origin():
            choose_relay(config, contact.relays)
        if not (target.ticket.is_public and run_folder.has_genesis):
            check_has_route(target.ticket, config)
    eval_data = None
    if config.eval_data and "eval-data" in options:  # Check only a path that was given now, and not a saved one.
        eval_data = decode_dataset(config.eval_data)
    check_dataset_exists(eval_data)
    model.select_card(config.device)
    if check_run is not None and run_folder.has_genesis:
        check_run(run_folder.read_genesis())
    training = prepare_training(run_folder, config) if config.train else None
    if eval_data is not None and model.check_eval_data is not None:
        model.check_eval_data(eval_data, config.column)
    return JoinPlan(
        folder=run_folder,
        config=config,
        model=model,
        contact=contact,
        training=training,
        cleanup=cleanup,
        check_run=check_run,
    )


def check_loggers(config: NodeConfig) -> None:
    """Raise unless the node can write the logs that its options ask for."""
    if config.tensorboard:
        require_extras("tensorboard", what="logging to TensorBoard")
        check_can_make_folder(decode_path(config.tensorboard))
    if config.wandb:
        require_extras("wandb", what="logging to Weights & Biases")


async def run_node(
    plan: JoinPlan,
    *,
    until: Callable[[Coroutine[None, None, None]], Awaitable[None]],
    listeners: Sequence[Listener] = (),
    recovery: Recovery | None = None,
) -> None:
    """Run a node until it is stopped, then shut it down cleanly.

    docs/how-to/troubleshoot.md lists what the node outlasts, and what it raises.

    Args:
        plan: The result of `prepare_join`.
        until: An async function that runs the node's main coroutine, and cancels that coroutine to stop the node.
        listeners: Callbacks that receive the node's events.
        recovery: Restarts the node after errors of its files or its training. Without it, these are raised, except
            that a damaged state is always set aside.
    """
    duration = plan.config.duration
    start_s = plan.start_s or SystemClock().boottime_s()
    deadline_s = start_s + parse_duration(duration) if duration else None
    live_config = LiveConfig(plan.folder.path, plan.config)
    saver = _ConfigSaver(live_config)
    meter = TrafficMeter(plan.folder, live_config)
    make_events = partial(EventBus, SystemClock(), partial(log_event, plan.folder.path), *listeners)
    with contextlib.suppress(TimeLimit), name_folder_in_errors(plan.folder.path):
        while True:
            plan = replace(plan, config=live_config.read())  # An aggregator's slots depend on the monthly limit.
            try:
                # The rest comes after this handler, because the exception refers to the trainer.
                with contextlib.suppress(TrafficLimitReached) if plan.may_rest else contextlib.nullcontext():
                    return await _run_with_ticket(plan, saver, meter, until, listeners, deadline_s, recovery)
                save_config = partial(saver.save, plan.folder)
                return await until(rest(plan.folder, meter, make_events(), deadline_s, save_config))
            except RestEnded:
                pass
            except TicketChanged as change:
                plan = replace(plan, contact=make_contact(change.ticket, plan.folder, change.ticket_url))
            except StateDamaged as damage:
                has_sources = bool(plan.config.bucket or plan.folder.read_peers()) or plan.contact is not None
                notice = set_state_aside(plan.folder, damage, has_sources=has_sources)
                make_events().emit(notice)


async def _run_with_ticket(
    plan: JoinPlan,
    saver: _ConfigSaver,
    meter: TrafficMeter,
    until: Callable[[Coroutine[None, None, None]], Awaitable[None]],
    listeners: Sequence[Listener],
    deadline_s: float | None,
    recovery: Recovery | None,
) -> None:
    """Do what `run_node` does, but raise `TicketChanged`, `StateDamaged` and `TrafficLimitReached`."""
    contact = plan.contact
    training: RunTraining | None = None
    training_delay_s: float | None = None

    def accept_run(overview: Overview, events: EventBus) -> None:
        nonlocal training
        if training_delay_s is not None:  # The run was accepted before, and the memory may be short for a while.
            return
        roster, history_bytes = overview
        genesis = roster.genesis
        if plan.check_run is not None and not plan.folder.has_genesis:
            plan.check_run(genesis)
        training = None if plan.training is None else plan.training.accept_run(genesis, roster.settings)
        state_bytes = None if training is None else training.state_bytes
        is_new = contact is not None and plan.folder.read_node_id() is None
        # If a decision kept a node from restarting, the node would never learn that the admin has taken it back.
        changes = roster.settings if is_new else UNCHANGED
        check_join(
            plan.folder.path,
            genesis,
            state_bytes=state_bytes,
            config=plan.config,
            changes=changes,
            history_bytes=history_bytes,
            is_guest=will_be_guest(plan.folder, roster),
        )
        if is_new:
            usage = None if training is None else training.estimate_usage(genesis, roster.settings)
            if training is None or usage is not None:
                can_generate = plan.model.for_run(genesis).sample is not None
                statement = describe_usage(
                    plan.folder.path, roster, plan.config, usage, history_bytes, can_generate=can_generate
                )
                events.emit(statement)
                meter.announce(statement.fields["monthly_limit_bytes"])
            accept_costs(plan.folder, roster, history_bytes)

    was_sealer = False
    while True:  # The node starts again after some errors, and with a new key if its folder was copied.
        async with open_node(
            plan.folder,
            plan.config,
            model=plan.model,
            contact=contact,
            listeners=listeners,
            save_config=lambda folder, _: saver.save(folder),
            cleanup=plan.cleanup,
            accept_run=accept_run,
            is_serving=True,
            deadline_s=deadline_s,
            meter=meter,
            is_alone=plan.is_alone,
        ) as session:
            duties = "stores and forwards"
            if session.node.context.is_sealer:
                duties = f"{session.node.ledger.genesis.sealer_title.verb}, {duties}"
            if plan.training is not None and training is None:
                session.node.is_training = False
                text = f"only its own script can train this run's model, so this node only {duties} updates"
                hint = "To train, pass the ticket or folder to `spikemesh.attach` in the run's training script."
                session.node.events.emit(Notice.warning(Code.NEEDS_TRAINING_SCRIPT, text, hint=hint))
            elif plan.training is None:  # The option is saved, so the user may have passed it long ago.
                text = f"this node does not train, but it {duties} updates"
                hint = "To train, start it with --train."
                if session.node.role == "aggregator":
                    hint = "To train on this machine too, join like any guest in a second terminal."
                session.node.events.emit(Notice.info(Code.TRAINING_DISABLED, text, hint=hint))
            needs_new_key = asyncio.Event()
            tasks = _run_tasks(session, contact, training, needs_new_key, training_delay_s, was_sealer=was_sealer)
            try:
                await until(tasks)
            except TrafficLimitReached:
                await session.node.extension.hand_over()
                await _upload_last_updates(session.node)
                raise
            except ExceptionGroup as errors:
                # A user who deletes the whole folder does not want it back, whichever file has failed first.
                if not plan.folder.has_genesis:
                    problem = f"the node's folder {plan.folder.path} was moved or deleted while the node was running"
                    raise StoreError(problem, hint="Start the node in its new place, or join again.") from errors
                if isinstance(damage := first_expected_error(errors), StateDamaged):
                    await asyncio.to_thread(session.restore_keeper.pin_current_model)  # It is intact in memory.
                    raise damage from None
                now_s = session.node.clock.monotonic_s()
                restart = None if recovery is None else recovery.plan_restart(errors, now_s)
                if restart is None:
                    raise
                session.node.events.emit(restart.notice)
                training_delay_s = restart.training_delay_s
                was_sealer = False
                continue
            await session.node.extension.hand_over()
            await _upload_last_updates(session.node)
            if not needs_new_key.is_set():
                session.report_stop()
                return
        old_key_path, _ = renew_identity(plan.folder)
        old_key_file = "" if old_key_path is None else old_key_path.name
        text = (
            "another node is training with this node's key, probably from a copy of its folder. This node restarts "
            f"with a new key. Its merged updates still count, and the old key is saved as {old_key_file}"
        )
        session.node.events.emit(Notice.warning(Code.IDENTITY_RENEWED, text, old_key_file=old_key_file))
        was_sealer = session.node.context.is_sealer
        contact = None
        training_delay_s = None


async def _upload_last_updates(node: Node) -> None:
    """Finish the uploads that stopping has canceled. The machine's disk may not outlive the node."""
    try:
        async with asyncio.timeout(LAST_UPLOAD_TIMEOUT_S):
            await asyncio.gather(*(bucket.upload_own() for bucket in node.buckets))
    except TimeoutError:
        text = "the last updates may be only on this disk, because the bucket is too slow"
        node.events.emit(Notice.warning(Code.LAST_UPLOAD_FAILED, text, hint="Start the node again to upload them."))


async def _enforce_time_limit(session: NodeSession) -> None:
    if (remaining_s := session.exit_in_s) is not None:
        await session.node.clock.sleep(remaining_s)
        raise TimeLimit


async def _train(session: NodeSession, worker: Worker) -> None:
    """Train until the run's budget is spent, and again whenever it no longer is. Run until canceled."""
    node = session.node
    while True:
        await worker.run()
        await asyncio.gather(*(bucket.upload_own() for bucket in node.buckets))
        stats = session.write_status(worker)
        records = node.ledger.records
        if records.budget_tokens is None or records.is_budget_spent:  # It may have been raised during the upload.
            node.events.emit(describe_finished(stats, session.folder.path))
            await _report_final_model(session, worker)
        await worker.wait_until_unfinished()
        # A rollback wakes the worker in any case, so that it discards its state.
        if not node.ledger.records.is_budget_spent:
            _report_reopened(node)


async def _follow(session: NodeSession) -> None:
    """On a node that does not train, say whenever the run has finished or resumes. Run until canceled."""
    node = session.node
    while True:
        await node.admission.wait_for(lambda: node.ledger.records.is_budget_spent)
        node.events.emit(describe_finished(session.write_status(None), session.folder.path))
        await _report_final_model(session, None)
        await node.admission.wait_for(lambda: not node.ledger.records.is_budget_spent)
        _report_reopened(node)


async def _report_final_model(session: NodeSession, worker: Worker | None) -> None:
    """Wait until this node has scored the final model, if that is its role. `Run.wait` ends then."""
    node = session.node
    if node.scorer is not None:
        await node.scorer.wait_for_final_point()
    session.write_status(worker)
    if node.ledger.records.budget_tokens is None or node.ledger.records.is_budget_spent:
        node.events.emit(Notice.debug(Code.RESULT_READY, "this node has nothing left to train or to score"))


def _report_reopened(node: Node) -> None:
    records = node.ledger.records
    progress = format_token_progress(records.num_tokens, records.budget_tokens)
    text = f"training resumes, because the run is now at {progress}"
    node.events.emit(Notice.info(Code.RUN_REOPENED, text, budget_tokens=records.budget_tokens))


def _can_dial(session: NodeSession) -> bool:
    return bool(session.relay.relays.urls) or any(peer.has_route for peer in session.folder.read_peers())


async def _run_tasks(
    session: NodeSession,
    contact: Contact | None,
    training: RunTraining | None,
    needs_new_key: asyncio.Event,
    training_delay_s: float | None,
    *,
    was_sealer: bool,
) -> None:
    """Run all tasks of an open node until they are canceled or the time limit has passed.

    Args:
        needs_new_key: Is set if the tasks have ended because another node uses the same key.
        training_delay_s: If the node has restarted after an error, how long it waits before it trains.
        was_sealer: Whether the node was a sealer until it took a new key. With the admin key, it becomes one again.
    """
    node = session.node

    def estimate_own_costs(roster: Roster) -> Costs:
        usage = None if training is None else training.estimate_usage(roster.genesis, roster.settings)
        return estimate_costs(roster, session.config, usage, is_guest=session.node.role == "guest")

    change = None
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(Consent(node, session.folder, estimate_own_costs, session.meter).run())
            group.create_task(_enforce_time_limit(session))
            group.create_task(session.meter.run())
            group.create_task(session.relay.run())
            group.create_task(session.sealing.run())
            group.create_task(keep_ticket_current(session.folder, node.transport))
            waiter = Waiter(session.folder.read_origin(), session.config, node.clock, node.events)
            group.create_task(waiter.watch_page(node))
            group.create_task(node.run())
            group.create_task(session.restore_keeper.run())
            # The admin may need a command to remove the very peer that keeps the node from catching up.
            group.create_task(serve_commands(node, session.folder))
            group.create_task(session.report_catching_up())
            if not await connect_to_run(session, contact):
                text = "no peers are reachable yet; continuing alone and listening for connections"
                node.events.emit(Notice.info(Code.NO_PEERS_REACHABLE, text))
            if was_sealer and node.admin is not None:
                await node.admin.apply(AddSealer(node.id))
            session.write_status(None)
            worker = None
            if training is not None and node.role == "follower":
                text = "the ticket has no invite, so this node follows the run and does not train"
                command = f"spikemesh join TICKET --folder {quote_path(session.folder.path)}"
                hint = f"Ask the run's admin for a ticket with an invite, and run `{command}`."
                node.events.emit(Notice.warning(Code.NOT_ADMITTED, text, hint=hint))
            elif training is not None and node.role == "guest" and not _can_dial(session):
                text = (
                    "a guest sends its updates directly to an aggregator, but this node knows only a bucket, so it "
                    "follows the run and does not train"
                )
                command = f"spikemesh join TICKET --folder {quote_path(session.folder.path)}"
                hint = f"Ask for the ticket of a running node, or for one with an invite, and run `{command}`."
                node.events.emit(Notice.warning(Code.GUEST_LACKS_ADDRESS, text, hint=hint))
            elif training is not None:
                if training_delay_s is not None:
                    await session.wait_before_training(training_delay_s)
                worker = await training.make_worker(session)
            group.create_task(session.write_status_forever(worker))
            group.create_task(Recorder(session, worker).run())
            if worker is not None:
                with contextlib.closing(worker):
                    await _train(session, worker)
            await _follow(session)
    except* TimeLimit:
        duration = session.config.duration
        text = f"reached the time limit of {duration}; stopping"
        node.events.emit(Notice.warning(Code.TIME_LIMIT_REACHED, text, duration=duration))
    except* DuplicateKey:
        needs_new_key.set()
    except* (TicketChanged, TrafficLimitReached) as changes:
        change = changes.exceptions[0]
    if change is not None:
        raise change
