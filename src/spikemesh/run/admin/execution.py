"""Carry out an admin's command inside a node.

`execute` syncs with peers and buckets, signs a decision or a manifest, and waits until a member has it. A decision may
contain a history reset, which replaces the manifest of every node.

Each step that involves peers has a time limit, because the peer that the command is meant to remove may stall it.
"""

from __future__ import annotations

import asyncio
import contextlib

import msgspec

from spikemesh.errors import ModerationError, StoreCorrupt, StoreError, TicketError
from spikemesh.run.admin.applicants import WaitingList
from spikemesh.run.admin.outcome import Outcome, compare
from spikemesh.run.costs.consent import accept_costs
from spikemesh.run.folder import RunFolder
from spikemesh.run.restore.file import open_sum, read_point_buffers, read_point_records
from spikemesh.run.restore.points import FOLDER_NAME
from spikemesh.run.restore.set_aside import describe_catching_up
from spikemesh.swarm.clock import give_up_after
from spikemesh.swarm.codec import PeerInfo
from spikemesh.swarm.codec.ticket import MAX_TICKET_PEERS
from spikemesh.swarm.crdt import Accumulator, RecordSet, Replica
from spikemesh.swarm.crdt.buffers import BufferFold
from spikemesh.swarm.crdt.moderation import Action
from spikemesh.swarm.ledger.pins import SumCheck
from spikemesh.swarm.node import EXCHANGE_TIMEOUT_S, PATIENT_GRACE_S, Node
from spikemesh.swarm.roles.admin import Admin, Change
from spikemesh.swarm.sync.catch_up import MIN_MERGED_PER_S
from spikemesh.swarm.sync.peers import to_peer_info
from spikemesh.utils.coordinates import CHUNK_COORDINATES

POLL_S = 0.1
MAX_DELIVERY_PAUSE_S = 1.0

DELIVERY_TIMEOUT_S = 10.0
"""How long a command waits for a reachable member to adopt what it has signed. A history reset gets more time."""

DELIVERY_BYTES_PER_S = 1_000_000
"""The slowest upload for which a command waits until a member has downloaded the whole sum of a new history reset."""

URGENT_SYNC_TIMEOUT_S = 15.0
"""How long a command waits for its peers, including the start of its node, and then again for its buckets."""

SYNC_TIMEOUT_S = 1800.0
"""The same for a command that only syncs and seals."""

NUM_SYNC_PEERS = 3


class Command(msgspec.Struct, frozen=True, kw_only=True):
    """Sync, then sign what the fields ask for, if anything, and deliver it.

    Attributes:
        action: What to decide.
        restore_point: The file name of a restore point to return to.
        to_initial_weights: Whether to return to the initial weights.
        force: Whether to sign a history reset although that undoes a newer one, which this node has not adopted yet.
        should_seal: Whether a sealer should seal.
        precedes_decision: Whether this is the sync before a decision. It then fails if the node has no admin key.
        lists_applicants: Whether the reply should say who waits for approval.
    """

    action: Action | None = None
    restore_point: str | None = None
    to_initial_weights: bool = False
    force: bool = False
    should_seal: bool = False
    precedes_decision: bool = False
    lists_applicants: bool = False

    @property
    def is_decision(self) -> bool:
        return self.action is not None or self.restore_point is not None


class Reply(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a command.

    Attributes:
        peers: The addresses of this node and then of a few members, for a ticket.
        reached_members: The keys of the members that were reachable after the sync.
        num_reached_buckets: The number of buckets that were.
        is_behind: Whether the sync ended before the node had caught up with them.
        sum_check: Whether the node had by then found a manifest whose sum is wrong, or had taken one on trust.
        waiting: Who waits for approval, if the command has asked for that.
    """

    outcome: Outcome
    peers: tuple[PeerInfo, ...]
    reached_members: tuple[bytes, ...]
    num_reached_buckets: int
    is_behind: bool
    sum_check: SumCheck
    waiting: WaitingList = WaitingList()


async def execute(node: Node, folder: RunFolder, command: Command) -> Reply:
    """Carry out `command` on a node that is running, but may still be catching up.

    Raises:
        ModerationError: The decision cannot be carried out. Nothing was signed.
    """
    if (command.is_decision or command.precedes_decision) and node.admin is None:
        raise ModerationError("the running node found no admin key when it started. Restart it, and try again.")
    if folder.is_catching_up:
        notice = describe_catching_up(folder)
        raise ModerationError(f"nothing was changed, because {notice.text}.", hint=notice.hint)

    timeout_s = SYNC_TIMEOUT_S if command.should_seal else URGENT_SYNC_TIMEOUT_S
    async with give_up_after(timeout_s) as peer_timeout:
        await node.context.has_started.wait()
        await _greet_reported_sealers(node)
        await _sync_with_members(node)
    # The buckets have their own limit, so that a peer cannot keep the command from reading them.
    async with give_up_after(timeout_s) as bucket_timeout:
        await _sync_with_buckets(node)

    lacks_manifest = node.catch_up.highest_offered > node.ledger.records.rank
    is_behind = peer_timeout.expired() or bucket_timeout.expired() or lacks_manifest
    reached_members = tuple(peer.address.id for peer in node.find_members())
    num_reached_buckets = sum(bucket.error is None for bucket in node.buckets)
    sum_check = node.ledger.sum_check
    outcome = await _sign_and_deliver(node, folder, command)
    addresses = [node.transport.address, *(peer.address for peer in node.find_members())]
    report = node.extension.report_to_admin() if command.lists_applicants else b""
    return Reply(
        outcome=outcome,
        peers=tuple(map(to_peer_info, addresses[:MAX_TICKET_PEERS])),
        reached_members=reached_members,
        num_reached_buckets=num_reached_buckets,
        is_behind=is_behind,
        sum_check=sum_check,
        waiting=msgspec.msgpack.decode(report, type=WaitingList) if report else WaitingList(),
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
        with contextlib.suppress(StoreError):  # A full disk must not keep the decision from being delivered.
            # Otherwise the node asks for consent once the key is offline.
            accept_costs(folder, node.ledger.roster, node.ledger.manifest.signed.history_bytes)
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
        async with give_up_after(SYNC_TIMEOUT_S):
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
    async with give_up_after(timeout_s):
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


async def _sync_with_buckets(node: Node) -> None:
    for bucket in node.buckets:
        await bucket.sync(upload_all=node.context.is_member or node.admin is not None)
