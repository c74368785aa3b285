"""Carry out an admin's command inside a node, and pass commands to a node that runs in another process.

Only one process can open a node's store. A command for a running node therefore goes through the folder's `commands/`
subfolder. The sender writes `ID.request`, the node claims it by renaming it to `ID.running`, and answers with
`ID.reply`. Unlike a socket, this works across containers and network namespaces, and with paths of any length.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import time
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple, cast

import msgspec

from spikemesh.advice import Remedy, Task
from spikemesh.errors import ModerationError, StoreCorrupt, TicketError, get_problem, get_remedies
from spikemesh.run.folder import RunFolder
from spikemesh.run.restore.file import open_sum, read_point_records
from spikemesh.run.restore.points import FOLDER_NAME
from spikemesh.swarm.codec import PeerInfo
from spikemesh.swarm.codec.ticket import MAX_TICKET_PEERS
from spikemesh.swarm.crdt import RecordSet, Replica
from spikemesh.swarm.crdt.moderation import Action
from spikemesh.swarm.node import Node, to_peer_info
from spikemesh.swarm.node.admin import Admin, Change
from spikemesh.swarm.node.sealer import refuse_if_damaged
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.atomic import make_folder
from spikemesh.utils.files.os_errors import os_errors

POLL_S = 0.1
STALE_S = 60.0
"""The sender keeps touching its request. A node ignores an older request, because its sender has been killed."""

DELIVERY_TIMEOUT_S = 10.0
"""How long a command waits for a reachable member to adopt the new manifest."""

URGENT_SYNC_TIMEOUT_S, SYNC_TIMEOUT_S = 15.0, 1800.0
"""How long a decision, and a plain sync, waits for new updates. The node has caught up once already, at its start."""

NUM_SYNC_PEERS = 3
MAX_VALIDATION_PASSES = 16


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """What a command did or, in a preview, would do. The commands print the same fields with `--json`.

    Attributes:
        is_signed: Whether a decision or a manifest was signed. It is False for a preview.
        is_delivered: Whether another member's node or a bucket has this node's decisions and manifest.
        num_decisions: The number of decisions that the admin has signed, as far as this node knows.
        base_number: The number of the base that the run continues from.
        num_reached: The number of reachable peers and buckets.
        num_updates: The number of updates in the model afterward.
        removed_updates: The ids of the updates that the command removed from the model.
        num_removed_tokens: The number of tokens that these updates were trained on.
        num_restored_updates: The number of updates that count again, because a restore point has them.
        restore_point: The file name of the restore point that the command returned to, if any.
        closed_invites: The names of the invites that it closed.
        excluded_keys: The keys that it banned, or that lost their membership with their invite.
        admitted_keys: The keys that stay members although it closed their invite.
        sealers: The keys of all sealers afterward.
        removed_sealers: The sealers that it removed.
        loss_before_nats: The held-out loss with the removed updates. None if none are removed, or without an evaluator.
        loss_after_nats: The held-out loss without them.
        ticket: The ticket of a new invite. It is a secret.
    """

    is_signed: bool = False
    is_delivered: bool = False
    num_decisions: int
    base_number: int
    num_reached: int = 0
    num_updates: int
    removed_updates: tuple[str, ...] = ()
    num_removed_tokens: int = 0
    num_restored_updates: int = 0
    restore_point: str | None = None
    closed_invites: tuple[str, ...] = ()
    excluded_keys: tuple[str, ...] = ()
    admitted_keys: tuple[str, ...] = ()
    sealers: tuple[str, ...] = ()
    removed_sealers: tuple[str, ...] = ()
    loss_before_nats: float | None = None
    loss_after_nats: float | None = None
    ticket: str | None = None

    @classmethod
    def compare(cls, before: RecordSet, after: RecordSet) -> Outcome:
        """Describe the step from one record set to another."""
        old = before.roster
        new = after.roster
        removed = list(before.iter_gained(after))
        closed = [key for key in old.invites if old.is_open(key) and not new.is_open(key)]
        users = {key for invite in closed for key in before.find_invite_users(invite)}
        left_out = {key for key in users | old.admitted if before.is_member(key) and not after.is_member(key)}
        return cls(
            num_decisions=len(new.decisions) - 1,
            base_number=after.manifest.body.base.number,
            num_updates=after.num_visible,
            removed_updates=tuple(record.id.hex() for record in removed),
            num_removed_tokens=sum(record.body.num_tokens for record in removed),
            num_restored_updates=sum(1 for _ in after.iter_gained(before)),
            closed_invites=tuple(old.invites[key].name for key in closed),
            excluded_keys=_format_keys((new.banned | left_out) - old.banned),
            admitted_keys=_format_keys((users & new.admitted) - old.admitted),
            sealers=_format_keys(new.sealers),
            removed_sealers=_format_keys(old.sealers - new.sealers),
        )


def _format_keys(keys: Iterable[bytes]) -> tuple[str, ...]:
    return tuple(key.hex() for key in sorted(keys))


class Command(msgspec.Struct, frozen=True, kw_only=True):
    """Sync, then sign what the fields ask for, if anything, and deliver it.

    Attributes:
        action: What to decide.
        restore_point: The file name of a restore point to return to.
        should_seal: Whether a sealer should validate guests and seal.
    """

    action: Action | None = None
    restore_point: str | None = None
    should_seal: bool = False

    @property
    def needs_admin_key(self) -> bool:
        return self.action is not None or self.restore_point is not None


class Reply(msgspec.Struct, frozen=True):
    """A command's outcome, and the addresses of this node and of a few members, for a ticket."""

    outcome: Outcome
    peers: tuple[PeerInfo, ...]


async def execute(node: Node, folder: RunFolder, command: Command) -> Reply:
    """Carry out `command` on a node that has started.

    Raises:
        ModerationError: The decision cannot be carried out. Nothing was signed.
    """
    # Proceed after a timeout, so that a member cannot delay its own ban by stalling the sync.
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(URGENT_SYNC_TIMEOUT_S if command.needs_admin_key else SYNC_TIMEOUT_S):
            await _sync(node)
            if command.should_seal:
                await _validate_submissions(node)
    refuse_if_damaged(node.ledger)
    if command.needs_admin_key:
        change = await _decide(node, folder, command)
        is_signed = True
    else:
        is_signed = command.should_seal and await node.sealer.seal()
        change = Change(node.ledger.records, node.ledger.records)
    if is_signed:
        for bucket in node.buckets:
            await bucket.upload_state()
    if command.should_seal:  # A node that runs only to seal may be the only one to repair a bucket.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SYNC_TIMEOUT_S):
                await asyncio.gather(*(bucket.repair() for bucket in node.buckets))
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(DELIVERY_TIMEOUT_S):
            while is_signed and not node.has_delivered() and node.find_members():
                await _sync_with_members(node)
                await node.clock.sleep(POLL_S)
    outcome = msgspec.structs.replace(
        await node.offload(Outcome.compare, change.before, change.after),
        is_signed=is_signed,
        is_delivered=node.has_delivered(),
        num_reached=node.peers.num_reachable() + sum(bucket.error is None for bucket in node.buckets),
    )
    addresses = [node.transport.address, *(peer.address for peer in node.find_members())]
    return Reply(outcome, tuple(map(to_peer_info, addresses[:MAX_TICKET_PEERS])))


async def _decide(node: Node, folder: RunFolder, command: Command) -> Change:
    if node.admin is None:
        raise ModerationError("the running node found no admin key when it started. Restart it, and try again.")
    if command.restore_point is None:
        return await node.admin.apply(command.action)
    return await _restore(node, node.admin, command.action, folder.path / FOLDER_NAME / command.restore_point)


async def _restore(node: Node, admin: Admin, action: Action | None, path: Path) -> Change:
    genesis = node.ledger.genesis
    try:
        records = await node.offload(read_point_records, path, genesis)
        with contextlib.ExitStack() as files:
            total = await node.offload(files.enter_context, open_sum(path, genesis))
            return await admin.apply(action, Replica(records, total))
    except (StoreCorrupt, TicketError) as error:  # These must not stop a running node.
        raise ModerationError(error.problem, *error.remedies) from error


async def _sync_with_members(node: Node) -> None:
    await node.sync_with([peer.address for peer in node.find_members()[:NUM_SYNC_PEERS]])


async def _sync(node: Node) -> None:
    await _sync_with_members(node)
    for bucket in node.buckets:
        await bucket.sync(upload_all=node.context.is_member or node.admin is not None)


async def _validate_submissions(node: Node) -> None:
    """Validate what guests have left in the buckets, and upload the verdicts."""
    validator = node.context.validator
    for _ in range(MAX_VALIDATION_PASSES):
        if validator is None or not node.buckets or not validator.num_queued:
            return
        await validator.wait_until_idle()
        await _sync(node)


async def serve_commands(node: Node, folder: RunFolder) -> None:
    """Execute the commands that other processes leave in the node's folder. Run until canceled."""
    async with asyncio.TaskGroup() as group:  # Each command has its own task, so that a sync cannot delay a ban.
        while True:
            for path in sorted(folder.commands_path.glob("*")):
                with contextlib.suppress(FileNotFoundError):  # The sender has withdrawn its request or has the reply.
                    if abs(time.time() - path.stat().st_mtime) > STALE_S:
                        path.unlink()
                    elif path.suffix == ".request":
                        running = path.rename(path.with_suffix(".running"))
                        group.create_task(_answer(node, folder, running, running.read_bytes()))
            await node.clock.sleep(2 * POLL_S)


class _SentRemedy(NamedTuple):
    """A `Remedy` in a form that msgpack can encode. It has the task's name, and the string "..." for `...`."""

    action: str
    task: str | None
    options: dict[str, object]


class _Refusal(NamedTuple):
    """The error of a command, on its way to the process that sent the command and will word the remedies."""

    problem: str
    remedies: list[_SentRemedy]


def _to_refusal(error: Exception) -> _Refusal:
    remedies = []
    for remedy in get_remedies(error):
        task = None if remedy.task is None else remedy.task.name
        options = {name: "..." if value is ... else value for name, value in remedy.options.items()}
        remedies.append(_SentRemedy(remedy.action, task, options))
    return _Refusal(get_problem(error), remedies)


def _to_error(refusal: _Refusal) -> ModerationError:
    remedies = []
    for sent in refusal.remedies:
        task = None if sent.task is None else Task[sent.task]
        options = {name: ... if value == "..." else value for name, value in sent.options.items()}
        remedies.append(Remedy(sent.action, task, **options))
    return ModerationError(refusal.problem, *remedies)


async def _answer(node: Node, folder: RunFolder, running: Path, request: bytes) -> None:
    reply: Reply | _Refusal
    try:
        reply = await execute(node, folder, msgspec.msgpack.decode(request, type=Command))
    except (ModerationError, msgspec.DecodeError) as error:
        reply = _to_refusal(error)
    write_file_atomic(running.with_suffix(".reply"), msgspec.msgpack.encode(reply, enc_hook=str))
    running.unlink(missing_ok=True)


def send_command(folder: RunFolder, command: Command) -> Reply | None:
    """Have the running node execute `command`. Return None if no node is running, or if it stops without starting it.

    Raises:
        ModerationError: The node refused the command, or stopped while executing it.
    """
    if not folder.is_running:
        return None
    request = folder.commands_path / f"{secrets.token_hex(8)}.request"
    running = request.with_suffix(".running")
    reply = request.with_suffix(".reply")
    with os_errors("writing", request):
        make_folder(request.parent)
        write_file_atomic(request, msgspec.msgpack.encode(command))
        try:
            while folder.is_running and not reply.exists():
                _touch(request)
                time.sleep(POLL_S)
            if reply.exists():
                result = msgspec.msgpack.decode(reply.read_bytes(), type=Reply | _Refusal)
                if isinstance(result, _Refusal):
                    raise _to_error(result)
                return cast("Reply", result)
            if request.exists():
                return None
            raise ModerationError(
                "the node stopped while it was executing the command.",
                Remedy("check whether it took effect", Task.LOG, path=folder.path),
                Remedy("check the members", Task.MEMBERS, path=folder.path),
            )
        finally:
            for path in (request, running, reply):
                path.unlink(missing_ok=True)


def _touch(path: Path) -> None:
    with contextlib.suppress(FileNotFoundError):  # The node has claimed it.
        os.utime(path)
