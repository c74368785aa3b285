"""The steps of the admin's commands. The methods of `Run` call these functions, and document the commands.

A command syncs, signs one decision, and reports whether another node or a bucket has it. If the folder's node is
running, the command is sent to it. Otherwise the node is started for a moment, without training. `model` measures the
held-out loss, both for the preview of a decision and for that temporary node, which may have to screen guests' updates.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from msgspec.structs import replace

from spikemesh.errors import ModerationError, first_expected_error, require_extras
from spikemesh.notices import Code, Notice
from spikemesh.run.admin.applicants import WaitingList
from spikemesh.run.admin.execution import Command, Reply, execute
from spikemesh.run.admin.mailbox import send_command
from spikemesh.run.admin.outcome import Outcome
from spikemesh.run.admin.preview import add_context, make_preview, undo_wrong_sum
from spikemesh.run.config.parsing import check_invite_name
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import get_public_ticket, make_ticket, require_admin_key
from spikemesh.run.merged_weights import read_records
from spikemesh.run.model_functions import ModelFunctions
from spikemesh.run.restore.points import list_pins
from spikemesh.run.restore.validation import import_point
from spikemesh.run.startup import connect_to_run, open_node
from spikemesh.run.target import TICKET_NAME, get_ticket_url
from spikemesh.run.vouchers import derive_link_key, derive_link_secret
from spikemesh.swarm.codec.records import find_voucher_problems
from spikemesh.swarm.crdt import RecordSet
from spikemesh.swarm.crdt.guest_list import Voucher, derive_code
from spikemesh.swarm.crdt.moderation import Action, AddInvite, AddVoucher

QUIET_CODES = (Code.MODEL_REPLACED, Code.LIMITS_ACTIVE, Code.NAME_ALTERED)


def invite(folder: RunFolder, model: ModelFunctions, name: str) -> Outcome:
    """Create an invite, and return an outcome that includes its ticket."""
    key = require_admin_key(folder.read_genesis()).derive_invite(check_invite_name(name))
    command = Command(action=AddInvite(name, key.id))
    reply = _send(folder, model, command)
    return replace(add_context(reply.outcome, command, reply), ticket=make_ticket(folder, reply.peers, key))


def create_link(folder: RunFolder, model: ModelFunctions, name: str, num_pcs: int, page_url: str | None) -> Outcome:
    """Create a personal link, and return an outcome that has it as its ticket."""
    admin = require_admin_key(folder.read_genesis())
    secret = derive_link_secret(admin, folder.read_run_id(), check_invite_name(name))
    voucher = Voucher(derive_code(derive_link_key(secret).id), num_pcs, name)
    for problem in find_voucher_problems(voucher):
        raise ValueError(problem)
    page = None if page_url is None else get_ticket_url(page_url).removesuffix(TICKET_NAME)
    require_own_aggregator(folder)
    command = Command(action=AddVoucher(voucher))
    reply = _send(folder, model, command)
    link = f"{page or get_public_ticket(folder)}#{secret}"
    return replace(add_context(reply.outcome, command, reply), ticket=link)


def require_own_aggregator(folder: RunFolder) -> None:
    """Raise `ModerationError` if this node could not count the guests of a link or an opening."""
    roster = read_records(folder.path).roster
    if roster.genesis.is_public and folder.read_node_id() not in (None, *roster.sealers):
        raise ModerationError(
            "only an aggregator with the admin key can count who comes in, and this node is no aggregator.",
            hint="Run the command in the folder of such a node, or approve codes with `spikemesh admin approve`.",
        )


def list_applicants(folder: RunFolder) -> WaitingList:
    """Return who waits for approval at the running node. A stopped one knows nobody."""
    reply = send_command(folder, Command(lists_applicants=True))
    return WaitingList() if reply is None else reply.waiting


def sync(folder: RunFolder, model: ModelFunctions) -> Outcome:
    """Sync once. On a sealer, also seal."""
    command = Command(should_seal=True)
    reply = _send(folder, model, command)
    return add_context(reply.outcome, command, reply)


def moderate(
    folder: RunFolder,
    model: ModelFunctions,
    make_action: Callable[[RecordSet], Action | None],
    confirm: Callable[[Outcome], bool],
    *,
    restore: str | Path | None,
    force: bool,
) -> Outcome:
    """Sync, preview a decision, and sign it if `confirm` agrees.

    Args:
        make_action: Returns what to decide, given the records after the sync. None only returns to `restore`.
        confirm: Receives the preview, and returns whether to sign. If not, the preview is returned.
        restore: A restore point to return to, as part of the same decision.
        force: Whether to sign although this node lacks the result of a removal that was signed on another machine.
    """
    require_admin_key(folder.read_genesis())
    synced = _send(folder, model, Command(precedes_decision=True))
    # A restore point from a member may need older parts of the history, which arrive with the sync.
    point_name = None if restore is None else import_point(folder, Path(restore))

    records = read_records(folder.path)
    command = Command(action=make_action(records), restore_point=point_name, force=force)
    if synced.sum_check.wrong is not None:  # A sealer has signed a model that is not the sum of its updates.
        command = undo_wrong_sum(folder, records, command, synced.sum_check.wrong)
    preview = make_preview(folder, model, records, command, synced)
    if not confirm(preview):
        return preview

    # The node may pin the current model, which means that it keeps it as a restore point that does not expire.
    old_pins = list_pins(folder.path)
    reply = _send(folder, model, command)
    new_pins = [pin for pin in list_pins(folder.path) if pin not in old_pins]
    return replace(
        add_context(reply.outcome, command, reply),
        pin=str(new_pins[-1].path) if new_pins else None,
        unpublished_keys=preview.unpublished_keys,
        unknown_sealers=preview.unknown_sealers,
        unchecked_buffers=preview.unchecked_buffers,
        lost_buffers=preview.lost_buffers,
        raised_costs=preview.raised_costs,
        loss_before_nats=preview.loss_before_nats,
        loss_after_nats=preview.loss_after_nats,
    )


def _send(folder: RunFolder, model: ModelFunctions, command: Command) -> Reply:
    """Have the node execute `command`. If it is not running, start it in this process for just that long."""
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

    def warn(event: Notice) -> None:
        _warn(event.with_folder(folder.path))

    async with (
        open_node(folder, config, model=model, contact=None, listeners=[warn], save_config=lambda *_: None) as session,
        asyncio.TaskGroup() as group,
    ):
        running = group.create_task(session.node.run())
        # `execute` waits for this task, but only for a limited time.
        connecting = group.create_task(connect_to_run(session, None, is_patient=True))
        try:
            reply = await execute(session.node, folder, command)
            if not command.precedes_decision:  # Otherwise, the node starts again in a moment to sign it.
                await session.node.wait_until_fetched()
        finally:
            session.report_stop()
        session.save_peers()
        connecting.cancel()
        running.cancel()
    return reply


def _warn(event: Notice) -> None:
    # The command reports itself what it has changed, and the node's limits do not apply to it.
    is_problem = event.level in ("warning", "error") and event.code not in QUIET_CODES
    if is_problem or event.code == Code.BUCKET_WAS_EMPTY:
        logging.getLogger(__name__).warning("%s", event)
