"""Carry out an admin's command inside a node, and pass commands to a node that runs in another process.

`execute` syncs with peers and buckets, signs a decision or a manifest, and waits until a member has it. A decision
may contain a *history reset*, which removes updates or a sealer and replaces the manifest of every node.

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
from pathlib import Path
from typing import NamedTuple, cast

import msgspec

from spikemesh.errors import ModerationError, StoreCorrupt, TicketError
from spikemesh.run.admin.outcome import Outcome, compare
from spikemesh.run.folder import RunFolder
from spikemesh.run.restore.file import open_sum, read_point_buffers, read_point_records
from spikemesh.run.restore.points import FOLDER_NAME
from spikemesh.swarm.codec import PeerInfo
from spikemesh.swarm.codec.ticket import MAX_TICKET_PEERS
from spikemesh.swarm.crdt import Accumulator, RecordSet, Replica
from spikemesh.swarm.crdt.buffers import BufferFold
from spikemesh.swarm.crdt.moderation import Action
from spikemesh.swarm.ledger.pins import SumCheck
from spikemesh.swarm.node import EXCHANGE_TIMEOUT_S, MIN_MERGED_PER_S, PATIENT_GRACE_S, Node
from spikemesh.swarm.roles.admin import Admin, Change
from spikemesh.swarm.roles.sealer import refuse_if_damaged
from spikemesh.swarm.sync.peers import to_peer_info
from spikemesh.utils.coordinates import CHUNK_COORDINATES
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.atomic import discard, make_folder
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.units import quote_path

POLL_S = 0.1
MAX_DELIVERY_PAUSE_S = 1.0
STALE_S = 60.0
"""The sender keeps touching its request. A node ignores an older request, because its sender has been killed."""

DELIVERY_TIMEOUT_S = 10.0
"""How long a command waits for a reachable member to adopt what it has signed. A history reset gets more time."""

DELIVERY_BYTES_PER_S = 1_000_000
"""The slowest upload for which a command waits until a member has downloaded the whole sum of a new history reset."""

URGENT_SYNC_TIMEOUT_S = 15.0
"""How long a command waits for new updates. The node has caught up once already, at its start."""

SYNC_TIMEOUT_S = 1800.0
"""The same for a command that only syncs and seals."""

NUM_SYNC_PEERS = 3
MAX_VALIDATION_PASSES = 16


class Command(msgspec.Struct, frozen=True, kw_only=True):
    """Sync, then sign what the fields ask for, if anything, and deliver it.

    Attributes:
        action: What to decide.
        restore_point: The file name of a restore point (a saved older model) to return to.
        to_initial_weights: Whether to return to the initial weights.
        force: Whether to sign a history reset although that undoes a newer one, which this node has not adopted yet.
        should_seal: Whether a sealer should validate guests and seal.
        precedes_decision: Whether this is the sync before a decision. It then fails if the node has no admin key.
    """

    action: Action | None = None
    restore_point: str | None = None
    to_initial_weights: bool = False
    force: bool = False
    should_seal: bool = False
    precedes_decision: bool = False

    @property
    def is_decision(self) -> bool:
        return self.action is not None or self.restore_point is not None


class Reply(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a command.

    Attributes:
        peers: The addresses of this node and then of a few members, for a ticket.
        reached_sealers: The keys of the sealers that were reachable after the sync.
        sum_check: Whether the node had by then found a manifest whose sum is wrong, or had taken one on trust.
    """

    outcome: Outcome
    peers: tuple[PeerInfo, ...]
    reached_sealers: tuple[bytes, ...]
    sum_check: SumCheck


async def execute(node: Node, folder: RunFolder, command: Command) -> Reply:
    """Carry out `command` on a node that has started.

    Raises:
        ModerationError: The decision cannot be carried out. Nothing was signed.
    """
    if (command.is_decision or command.precedes_decision) and node.admin is None:
        raise ModerationError("the running node found no admin key when it started. Restart it, and try again.")

    # Proceed after a timeout, so that a member cannot delay its own ban by stalling the sync.
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(SYNC_TIMEOUT_S if command.should_seal else URGENT_SYNC_TIMEOUT_S):
            await _greet_reported_sealers(node)
            await _sync(node)
            if command.should_seal:
                await _validate_submissions(node)
    refuse_if_damaged(node.ledger)

    sealers = [node.peers.get(key) for key in node.ledger.roster.sealers]
    reached_sealers = tuple(peer.address.id for peer in sealers if peer is not None and peer.is_reachable)
    sum_check = node.ledger.sum_check
    outcome = await _sign_and_deliver(node, folder, command)
    addresses = [node.transport.address, *(peer.address for peer in node.find_members())]
    return Reply(
        outcome=outcome,
        peers=tuple(map(to_peer_info, addresses[:MAX_TICKET_PEERS])),
        reached_sealers=reached_sealers,
        sum_check=sum_check,
    )


async def _greet_reported_sealers(node: Node) -> None:
    """Contact the sealers that are new to this node or have moved, at the addresses that other members report."""
    addresses = []
    for key in node.ledger.roster.sealers:
        peer = node.peers.get(key)
        if peer is None or peer.is_reachable or peer.is_rumored:
            continue
        address = peer.reported_address or peer.address
        if address != peer.own_address:
            addresses.append(address)
    await asyncio.gather(*(node.gossip.greet(address, PATIENT_GRACE_S) for address in addresses))


async def _sign_and_deliver(node: Node, folder: RunFolder, command: Command) -> Outcome:
    if command.is_decision and node.admin is not None:
        change = await _decide(node, node.admin, folder, command)
        is_signed = True
    else:
        is_signed = command.should_seal and await node.sealer.seal()
        change = Change(node.ledger.records, node.ledger.records)
    # Compare before delivering. If peers seal meanwhile, the node may delete parts of the history that this reads.
    outcome = await node.offload(compare, change.before, change.after)
    if is_signed:
        for bucket in node.buckets:
            await bucket.upload_state()
    if command.should_seal:  # A node that runs only to seal may be the only one to repair a bucket.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SYNC_TIMEOUT_S):
                await asyncio.gather(*(bucket.repair() for bucket in node.buckets))
    if is_signed:
        await _wait_for_delivery(node, compute_delivery_timeout_s(change))
    return msgspec.structs.replace(
        outcome,
        is_signed=is_signed,
        is_delivered=node.has_delivered(),
        num_reached=node.peers.num_reachable() + sum(bucket.error is None for bucket in node.buckets),
    )


def compute_delivery_timeout_s(change: Change) -> float:
    """Return how long to wait for a member. To adopt a history reset, it may have to download a whole model."""
    manifest = change.after.manifest.body
    if manifest.reset == change.before.manifest.body.reset:
        return DELIVERY_TIMEOUT_S
    download_s = sum(chunk.num_bytes for chunk in manifest.chunks) / DELIVERY_BYTES_PER_S
    merge_s = len(manifest.chunks) * CHUNK_COORDINATES / MIN_MERGED_PER_S
    return EXCHANGE_TIMEOUT_S + download_s + merge_s


async def _wait_for_delivery(node: Node, timeout_s: float) -> None:
    pause_s = POLL_S
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while not node.has_delivered() and node.find_members():
                await _sync_with_members(node)
                await node.clock.sleep(pause_s)
                pause_s = min(MAX_DELIVERY_PAUSE_S, 2 * pause_s)


async def _decide(node: Node, admin: Admin, folder: RunFolder, command: Command) -> Change:
    genesis = node.ledger.genesis
    if command.to_initial_weights:
        initial = Replica(RecordSet.initial(genesis, node.ledger.run_id), Accumulator.zero(genesis.num_coordinates))
        return await admin.apply(command.action, initial, force=command.force)
    if command.restore_point is None:
        return await admin.apply(command.action, force=command.force)
    path = folder.path / FOLDER_NAME / command.restore_point
    try:
        records = await node.offload(read_point_records, path, genesis)
        with contextlib.ExitStack() as files:
            total = await node.offload(files.enter_context, open_sum(path, genesis))
            fold = BufferFold.start(await node.offload(read_point_buffers, path, genesis))
            return await admin.apply(command.action, Replica(records, total, fold), force=command.force)
    except (StoreCorrupt, TicketError) as error:  # These must not stop a running node.
        raise ModerationError(error.problem, hint=error.hint) from error


async def _sync_with_members(node: Node) -> None:
    # Sealers come first, because they have the newest manifest and sign the next.
    sealers = node.ledger.roster.sealers
    members = sorted(node.find_members(), key=lambda peer: peer.address.id not in sealers)
    await node.sync_with([peer.address for peer in members[:NUM_SYNC_PEERS]])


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
    for path in folder.commands_path.glob("*.running"):  # The node has stopped while executing these.
        discard(path)
    async with asyncio.TaskGroup() as group:  # Each command has its own task, so that a sync cannot delay a ban.
        while True:
            for path in sorted(folder.commands_path.glob("*")):
                if path.suffix == ".running":  # Its sender waits for as long as it exists.
                    continue
                with contextlib.suppress(FileNotFoundError):  # The sender has withdrawn its request or has the reply.
                    if abs(time.time() - path.stat().st_mtime) > STALE_S:
                        path.unlink()
                    elif path.suffix == ".request":
                        running = path.rename(path.with_suffix(".running"))
                        group.create_task(_answer(node, folder, running, running.read_bytes()))
            await node.clock.sleep(2 * POLL_S)


class _Refusal(NamedTuple):
    """The error of a command, on its way to the process that sent the command."""

    problem: str
    hint: str = ""


async def _answer(node: Node, folder: RunFolder, running: Path, request: bytes) -> None:
    reply: Reply | _Refusal
    try:
        reply = await execute(node, folder, msgspec.msgpack.decode(request, type=Command))
    except ModerationError as error:
        reply = _Refusal(error.problem, error.hint)
    except msgspec.DecodeError as error:
        reply = _Refusal(str(error))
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
            while folder.is_running and (_touch(request) or running.exists()):
                time.sleep(POLL_S)
            if reply.exists():
                result = msgspec.msgpack.decode(reply.read_bytes(), type=Reply | _Refusal)
                if isinstance(result, _Refusal):
                    raise ModerationError(result.problem, hint=result.hint)
                return cast("Reply", result)
            if request.exists():
                return None
            raise ModerationError(
                "the node stopped while it was executing the command, or this process was suspended meanwhile.",
                hint=f"Check whether it took effect with `spikemesh admin log {quote_path(folder.path)}`, or check "
                f"the members with `spikemesh admin members {quote_path(folder.path)}`.",
            )
        finally:
            for path in (request, running, reply):
                path.unlink(missing_ok=True)


def _touch(path: Path) -> bool:
    """Keep a request fresh. Return False if the node has claimed it, or has dropped it as stale."""
    try:
        os.utime(path)
    except FileNotFoundError:
        return False
    return True
