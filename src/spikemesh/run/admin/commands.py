"""The admin's commands: invite, ban, retract, roll back and sync. The methods of `Run` document them.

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

from spikemesh.errors import BlobMissing, ModerationError, check_is_list, first_expected_error, require_extras
from spikemesh.run.admin.execution import Command, Outcome, Reply, execute, send_command
from spikemesh.run.admin.history import check_update_prefix, find_key, find_update, measure_removal, measure_restore
from spikemesh.run.config.parsing import check_invite_name
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import make_ticket, require_admin_key
from spikemesh.run.merged_weights import read_merged_weights, read_records
from spikemesh.run.model_functions import ModelFunctions
from spikemesh.run.monitor.relay import UsingPublicRelays
from spikemesh.run.restore.file import read_point_records
from spikemesh.run.restore.points import FOLDER_NAME, is_restore_point
from spikemesh.run.session import connect_to_run, open_node
from spikemesh.swarm.crdt import RecordSet
from spikemesh.swarm.crdt.moderation import (
    Action,
    AddInvite,
    BanInvite,
    BanKey,
    Retract,
    Rollback,
    decide,
    decide_restore,
)
from spikemesh.swarm.node import Event
from spikemesh.swarm.node.admin import make_beyond_archive_error
from spikemesh.swarm.node.events import (
    BucketObjectDamaged,
    BucketWasEmpty,
    FileDamaged,
    ImportantFailure,
)
from spikemesh.swarm.store import get_blob_path

Confirm = Callable[[Outcome], bool]
"""Receives the preview of a command, and returns whether to carry the command out."""


def invite(folder: RunFolder, model: ModelFunctions, name: str) -> Outcome:
    """Create an invite, and return an outcome that includes its ticket."""
    key = require_admin_key(folder.read_genesis()).derive_invite(check_invite_name(name))
    reply = _send(folder, model, Command(action=AddInvite(name, key.id)))
    return replace(reply.outcome, ticket=make_ticket(folder, reply.peers, key))


def ban(
    folder: RunFolder, model: ModelFunctions, key: str | None, invite: str | None, *, retract: bool, confirm: Confirm
) -> Outcome:
    """Ban a key or an invite."""
    if key is not None and invite is None:
        _check_ids([key])
        return _moderate(folder, model, lambda records: BanKey(find_key(records, key), retract), confirm)
    if invite is not None and key is None:
        return _moderate(folder, model, lambda _: BanInvite(invite, retract), confirm)
    raise ValueError("expected either a key or the name of an invite")


def retract(folder: RunFolder, model: ModelFunctions, updates: Sequence[str], confirm: Confirm) -> Outcome:
    """Remove the updates whose ids start with these hex digits."""
    _check_ids(updates)
    if not updates:
        raise ValueError("expected at least one update id")
    for update in updates:
        check_update_prefix(update)
    return _moderate(
        folder, model, lambda records: Retract(tuple(find_update(records, text) for text in updates)), confirm
    )


def rollback(folder: RunFolder, model: ModelFunctions, update: str | Path, confirm: Confirm) -> Outcome:
    """Return to the state before the update whose id starts with these hex digits, or to a restore point."""
    if isinstance(update, Path) or (isinstance(update, str) and is_restore_point(Path(update))):
        return _restore(folder, model, Path(update), confirm)
    _check_ids([update])
    check_update_prefix(update)
    return _moderate(folder, model, lambda records: Rollback(find_update(records, update)), confirm)


def _restore(folder: RunFolder, model: ModelFunctions, path: Path, confirm: Confirm) -> Outcome:
    genesis = folder.read_genesis()
    require_admin_key(genesis)
    own_path = folder.path / FOLDER_NAME / path.name
    if path.exists() and path.resolve() != own_path.resolve():  # No signature covers the sum in a restore point.
        raise ModerationError(
            f"{path} is not a restore point of the node in {folder.path}. If you trust the node that saved it, copy it "
            f"into {own_path.parent} first."
        )
    earlier = read_point_records(own_path, genesis)
    if not folder.is_running:
        _send(folder, model, Command())  # The preview must cover what happened while the node was stopped.
    records = read_records(folder.path)
    outcome = Outcome.compare(records, decide_restore(records, earlier).records)
    loss_before, loss_after = measure_restore(folder, model, own_path)
    details = {"restore_point": path.name, "loss_before_nats": loss_before, "loss_after_nats": loss_after}
    if confirm(replace(outcome, **details)):
        outcome = _send(folder, model, Command(restore_point=path.name)).outcome
    return replace(outcome, **details)


def sync(folder: RunFolder, model: ModelFunctions) -> Outcome:
    """Sync once. On a sealer, also validate guests' updates and seal."""
    return _send(folder, model, Command(should_seal=True)).outcome


def _check_ids(values: object) -> None:
    check_is_list(values, "update ids")
    for value in values if isinstance(values, Sequence) else [values]:
        if not isinstance(value, str):
            raise ValueError(
                f"expected hex digits, such as `LogEntry.id` or `Member.key`, got a {type(value).__name__}"
            )


def _moderate(
    folder: RunFolder, model: ModelFunctions, make_action: Callable[[RecordSet], Action], confirm: Confirm
) -> Outcome:
    require_admin_key(folder.read_genesis())
    if not folder.is_running:
        _send(folder, model, Command())  # The preview must cover what happened while the node was stopped.
    records = read_records(folder.path)
    action = make_action(records)
    preview = _preview(folder, model, records, action)
    if not confirm(preview):
        return preview
    outcome = _send(folder, model, Command(action=action)).outcome
    return replace(outcome, loss_before_nats=preview.loss_before_nats, loss_after_nats=preview.loss_after_nats)


def _preview(folder: RunFolder, model: ModelFunctions, records: RecordSet, action: Action) -> Outcome:
    preview = Outcome.compare(records, decide(records, action).records)
    if not preview.removed_updates:
        return preview
    merged = read_merged_weights(folder.path)  # A running node may have more updates by now, so decide again.
    after = decide(merged.records, action).records
    preview = Outcome.compare(merged.records, after)
    bodies = [record.body for record in merged.records.iter_gained(after)]
    if not all(get_blob_path(folder.path / "blobs", body.delta_hash).exists() for body in bodies):
        raise make_beyond_archive_error()
    try:
        loss_before, loss_after = measure_removal(folder, model, merged, bodies)
    except BlobMissing as error:
        raise make_beyond_archive_error() from error
    return replace(preview, loss_before_nats=loss_before, loss_after_nats=loss_after)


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
        await connect_to_run(session, None)
        reply = await execute(session.node, folder, command)
        await session.node.wait_until_fetched()
        session.write_status(None)
        running.cancel()
    return reply


def _warn(event: Event) -> None:
    about_buckets = BucketObjectDamaged | BucketWasEmpty
    if isinstance(event, about_buckets | FileDamaged | ImportantFailure | UsingPublicRelays):
        logging.getLogger(__name__).warning("%s", event)
