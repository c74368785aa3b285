"""The admin's commands: invite, name sealers, ban, retract, roll back and sync. The methods of `Run` document them.

A command syncs, signs one decision, and reports whether another node or a bucket has it. It runs inside the node if
that is running, and otherwise starts the node for a moment, without training. That node validates guests
with the evaluator of `model`, which also measures the loss in a preview.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from msgspec.structs import replace

from spikemesh.errors import check_is_list, first_expected_error, require_extras
from spikemesh.notices import Code, Notice
from spikemesh.run.admin.execution import Command, Reply, execute, send_command
from spikemesh.run.admin.history import check_update_prefix, find_key, find_update
from spikemesh.run.admin.outcome import Outcome
from spikemesh.run.admin.preview import add_context, make_preview, undo_wrong_sum
from spikemesh.run.config.parsing import check_invite_name
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import make_ticket, require_admin_key
from spikemesh.run.merged_weights import read_records
from spikemesh.run.model_functions import ModelFunctions
from spikemesh.run.restore.points import list_pins
from spikemesh.run.restore.validation import import_point
from spikemesh.run.startup import connect_to_run, open_node
from spikemesh.swarm.crdt import RecordSet
from spikemesh.swarm.crdt.moderation import (
    Action,
    AddInvite,
    AddSealer,
    BanInvite,
    BanKey,
    RemoveSealer,
    Retract,
    Rollback,
)

Confirm = Callable[[Outcome], bool]
"""Receives the preview of a command, and returns whether to carry the command out."""


def invite(folder: RunFolder, model: ModelFunctions, name: str) -> Outcome:
    """Create an invite, and return an outcome that includes its ticket."""
    key = require_admin_key(folder.read_genesis()).derive_invite(check_invite_name(name))
    command = Command(action=AddInvite(name, key.id))
    reply = _send(folder, model, command)
    return replace(add_context(reply.outcome, command, reply), ticket=make_ticket(folder, reply.peers, key))


def add_sealer(folder: RunFolder, model: ModelFunctions, key: str, confirm: Confirm) -> Outcome:
    """Name the node whose key starts with these hex digits as a sealer."""
    _check_ids([key])
    return _moderate(folder, model, lambda records: AddSealer(find_key(folder, records, key)), confirm)


def remove_sealer(
    folder: RunFolder, model: ModelFunctions, key: str, confirm: Confirm, *, restore: str | Path | None, force: bool
) -> Outcome:
    """Remove a sealer and, with `restore`, return to that restore point in the same reset."""
    _check_ids([key])

    def make_action(records: RecordSet) -> Action:
        return RemoveSealer(find_key(folder, records, key))

    return _moderate(folder, model, make_action, confirm, restore=restore, force=force)


def ban(
    folder: RunFolder,
    model: ModelFunctions,
    key: str | None,
    invite: str | None,
    *,
    retract: bool,
    confirm: Confirm,
    force: bool,
) -> Outcome:
    """Ban a key or an invite."""
    if key is not None and invite is None:
        _check_ids([key])
        return _moderate(
            folder, model, lambda records: BanKey(find_key(folder, records, key), retract), confirm, force=force
        )
    if invite is not None and key is None:
        return _moderate(folder, model, lambda _: BanInvite(invite, retract), confirm, force=force)
    raise ValueError("expected either a key or the name of an invite")


def retract(
    folder: RunFolder, model: ModelFunctions, updates: Sequence[str], confirm: Confirm, *, force: bool
) -> Outcome:
    """Remove the updates whose ids start with these hex digits."""
    _check_ids(updates)
    if not updates:
        raise ValueError("expected at least one update id")
    for update in updates:
        check_update_prefix(update)

    def make_action(records: RecordSet) -> Action:
        return Retract(tuple(find_update(records, text) for text in updates))

    return _moderate(folder, model, make_action, confirm, force=force)


def rollback(folder: RunFolder, model: ModelFunctions, update: str | Path, confirm: Confirm, *, force: bool) -> Outcome:
    """Return to the state before the update whose id starts with these hex digits, or to a restore point."""
    if not isinstance(update, Path):
        _check_ids([update])
    if isinstance(update, Path) or update.endswith(".zip"):
        return _moderate(folder, model, lambda _: None, confirm, restore=update, force=force)
    check_update_prefix(update)
    return _moderate(folder, model, lambda records: Rollback(find_update(records, update)), confirm, force=force)


def sync(folder: RunFolder, model: ModelFunctions) -> Outcome:
    """Sync once. On a sealer, also validate guests' updates and seal."""
    command = Command(should_seal=True)
    reply = _send(folder, model, command)
    return add_context(reply.outcome, command, reply)


def _check_ids(values: object) -> None:
    check_is_list(values, "update ids")
    for value in values if isinstance(values, Sequence) else [values]:
        if not isinstance(value, str):
            raise ValueError(
                f"expected hex digits, such as `LogEntry.id` or `Member.key`, got a {type(value).__name__}"
            )


def _moderate(
    folder: RunFolder,
    model: ModelFunctions,
    make_action: Callable[[RecordSet], Action | None],
    confirm: Confirm,
    *,
    restore: str | Path | None = None,
    force: bool = False,
) -> Outcome:
    """Sync, preview the decision, and sign it if `confirm` agrees."""
    require_admin_key(folder.read_genesis())
    synced = _send(folder, model, Command(precedes_decision=True))
    # A member's point may need older pages of the history, which the node has only after the sync.
    point_name = None if restore is None else import_point(folder, Path(restore))

    records = read_records(folder.path)
    command = Command(action=make_action(records), restore_point=point_name, force=force)
    if synced.sum_check.wrong is not None:
        command = undo_wrong_sum(folder, records, command, synced.sum_check.wrong)
    preview = make_preview(folder, model, records, command, synced)
    if not confirm(preview):
        return preview

    old_pins = list_pins(folder.path)
    reply = _send(folder, model, command)
    new_pins = [pin for pin in list_pins(folder.path) if pin not in old_pins]
    return replace(
        add_context(reply.outcome, command, reply),
        pin=str(new_pins[-1].path) if new_pins else None,
        loss_before_nats=preview.loss_before_nats,
        loss_after_nats=preview.loss_after_nats,
    )


def _send(folder: RunFolder, model: ModelFunctions, command: Command) -> Reply:
    require_extras("node")
    if (reply := send_command(folder, command)) is not None:
        return reply
    work = _start_and_execute(folder, model, command)
    try:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            pass
        else:  # As in a notebook, whose event loop cannot run a second one.
            with ThreadPoolExecutor(1) as thread:
                return thread.submit(asyncio.run, work).result()
        return asyncio.run(work)
    except ExceptionGroup as errors:
        raise first_expected_error(errors) or errors from None


async def _start_and_execute(folder: RunFolder, model: ModelFunctions, command: Command) -> Reply:
    config = replace(folder.read_config(), train=False, duration="")
    async with (
        open_node(folder, config, model=model, contact=None, listeners=[_warn], save_config=False) as session,
        asyncio.TaskGroup() as group,
    ):
        running = group.create_task(session.node.run())
        try:
            await connect_to_run(session, None, is_patient=True)
            reply = await execute(session.node, folder, command)
            await session.node.wait_until_fetched()
        finally:
            session.report_stop()
        session.save_peers()
        running.cancel()
    return reply


def _warn(event: Notice) -> None:
    # The command reports itself what it has changed, and the node's limits do not apply to it.
    is_problem = event.level in ("warning", "error") and event.code not in (Code.MODEL_REPLACED, Code.LIMITS_ACTIVE)
    if is_problem or event.code == Code.BUCKET_WAS_EMPTY:
        logging.getLogger(__name__).warning("%s", event)
