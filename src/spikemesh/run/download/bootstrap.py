"""Load or download what a node is built from: the run's genesis, and the admin's decisions.

The run's ID is the hash of the genesis, and the genesis names the key that signs the decisions. Both can therefore be
verified, even if they come from an untrusted peer. `startup.open_node` needs them at every start. What the folder lacks
is requested from the buckets first, and then from the peers that the ticket names.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple, TypeVar

from spikemesh.errors import (
    InvalidData,
    OtherProtocol,
    PeerRefused,
    PeerUnreachable,
    TransportError,
    UnsupportedFormat,
    join_sentences,
)
from spikemesh.run.folder import Origin, RunFolder, explain_foreign_records
from spikemesh.swarm.codec import (
    DecisionsReply,
    GetDecisions,
    Ticket,
    compute_run_id,
    encode_ticket,
)
from spikemesh.swarm.codec.decisions import MAX_ROSTER_BYTES, decode_new_decisions, decode_stored_roster
from spikemesh.swarm.crdt import Genesis, Roster
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.store_protocol import ROSTER_KEY
from spikemesh.swarm.store import Store
from spikemesh.swarm.sync.bucket.client import BucketClient
from spikemesh.swarm.sync.bucket.layout import Folder, name_by_hash
from spikemesh.swarm.sync.peers import to_peer_address
from spikemesh.swarm.sync.rpc import MIN_BYTES_PER_S, REQUEST_TIMEOUT_S, call_peer, fetch_genesis
from spikemesh.swarm.transport import PeerAddress, Transport
from spikemesh.utils.system.proxy import advise_on_peers

DECISIONS_TIMEOUT_S = REQUEST_TIMEOUT_S + MAX_ROSTER_BYTES / MIN_BYTES_PER_S

STAGGER_S = 0.5
"""The time between asking two of a ticket's peers. Several may be offline, and each takes seconds to time out."""


class Contact(NamedTuple):
    """The run ID from a ticket, the addresses of the peers to download the run from, and its invite and relays."""

    run_id: bytes
    peers: tuple[PeerAddress, ...]
    invite: Identity | None = None
    relays: str = ""
    origin: Origin | None = None
    """What the node saves of the ticket. None unless the run is public."""
    buckets: tuple[str, ...] = ()
    """The ticket's buckets. They are only shown to the user."""

    @property
    def dialable_peers(self) -> list[PeerAddress]:
        """The peers that may respond. A private ticket without an address leads only to a bucket."""
        return [peer for peer in self.peers if self.origin is not None or peer.has_route]

    @property
    def unreachable_hint(self) -> str:
        """What to do if no peer responds. Without an invite, the user may know nobody in the run."""
        if self.invite is None:
            return "Try again later."
        return "Ask for a fresh ticket from a running node, or pass the run's shared folder if it has one (--bucket)."


class Overview(NamedTuple):
    """What a node knows of a run's state before it downloads any weights.

    Attributes:
        history_bytes: The size of the history, as a peer has stated it to a new node. Otherwise it is 0.
    """

    roster: Roster
    history_bytes: int = 0


T = TypeVar("T")


def advise_on_buckets(urls: Sequence[str]) -> str:
    """Return the hint for buckets that a ticket names, or "" if there are none."""
    if not urls:
        return ""
    flags = " ".join(f"--bucket {url}" for url in urls)
    return f"A node reads and writes a bucket with your credentials. If you want that for the ticket's, pass {flags}."


def make_contact(ticket: Ticket, folder: RunFolder, ticket_url: str = "", link_secret: str = "") -> Contact:
    """Return whom the node in `folder` contacts with this ticket, which may have come from a URL or a personal link."""
    invite = None if ticket.invite is None else Identity(ticket.invite)
    peers = {peer.id: to_peer_address(peer) for peer in ticket.peers}
    if not ticket.is_public:
        return Contact(ticket.run_id, tuple(peers.values()), invite, ticket.relays, buckets=ticket.buckets)

    text = encode_ticket(ticket.run_id, ticket.peers, relays=ticket.relays, is_public=True)
    saved = folder.read_origin()
    is_repeated = saved is not None and saved.ticket == text
    if saved is not None and is_repeated:
        ticket_url = ticket_url or saved.ticket_url
    # A posted ticket may be months old, so the addresses that the node has learned since its first use are better.
    for known in folder.read_peers():
        if known.id in peers and (is_repeated or not peers[known.id].has_route):
            peers[known.id] = known
    origin = Origin(text, ticket_url, link_secret or ("" if saved is None else saved.link_secret))
    return Contact(ticket.run_id, tuple(peers.values()), invite, ticket.relays, origin, ticket.buckets)


async def load_or_fetch_genesis(
    folder: RunFolder,
    transport: Transport,
    buckets: Sequence[BucketClient],
    contact: Contact | None,
    accept: Callable[[Genesis], Awaitable[None]] = lambda _: asyncio.sleep(0),
) -> Genesis:
    """Return the folder's genesis. If there is none, download it from a bucket or the ticket's peer and save it.

    `accept` is called with the genesis before anything is saved, and can refuse the run by raising an exception.
    """
    if folder.has_genesis or contact is None:
        genesis = folder.read_genesis()
        await accept(genesis)
        return genesis
    sources = [partial(bucket.fetch_genesis, contact.run_id) for bucket in buckets]
    peers = [partial(_fetch_genesis_from_peer, transport, peer, contact) for peer in contact.dialable_peers]
    if peers:
        sources.append(partial(_race, *peers))
    genesis = await _try_in_order(*sources)
    await accept(genesis)
    folder.write_genesis(genesis)
    return genesis


async def load_or_fetch_overview(
    store: Store, transport: Transport, buckets: Sequence[BucketClient], genesis: Genesis, contact: Contact | None
) -> Overview:
    """Return the admin's decisions. A new node asks the ticket's sources, and takes the first valid answer.

    A source can hide decisions. The node then learns of them later, and treats them like any change of the run.
    """
    run_id = compute_run_id(genesis)
    with explain_foreign_records(store.folder):
        roster = decode_stored_roster(store.get_value(ROSTER_KEY) or b"", genesis, run_id)
    if contact is None or RunFolder(store.folder).read_node_id() is not None:
        return Overview(roster)

    requests = [_fetch_decisions_from_bucket(bucket) for bucket in buckets]
    requests += [_fetch_decisions_from_peer(transport, peer) for peer in contact.dialable_peers]
    tasks = list(map(asyncio.ensure_future, requests))
    failure = PeerUnreachable("no peer has sent the run's current settings")
    try:
        for answer in asyncio.as_completed(tasks, timeout=DECISIONS_TIMEOUT_S):
            try:
                reply = await answer
                decisions = decode_new_decisions(reply.decisions, roster, genesis, run_id=run_id)
                return Overview(roster.insert(decisions), reply.history_bytes)
            except (TransportError, InvalidData, TimeoutError) as error:
                if isinstance(error, OtherProtocol):
                    failure = error
    finally:
        for task in tasks:
            task.cancel()
    if contact.origin is not None:  # The caller tries again, so that the user is not told outdated costs.
        raise failure
    return Overview(roster)


async def _fetch_decisions_from_peer(transport: Transport, peer: PeerAddress) -> DecisionsReply:
    return await call_peer(transport, peer, GetDecisions(), DecisionsReply, DECISIONS_TIMEOUT_S)


async def _fetch_decisions_from_bucket(bucket: BucketClient) -> DecisionsReply:
    wires = []
    free_bytes = MAX_ROSTER_BYTES
    for digest in await bucket.list_hashes(Folder.DECISIONS):
        wire = await bucket.get_or_request(name_by_hash(Folder.DECISIONS, digest), digest, free_bytes) or b""
        free_bytes -= len(wire)
        wires.append(wire)
    return DecisionsReply(decisions=tuple(wires))


async def _fetch_genesis_from_peer(transport: Transport, peer: PeerAddress, contact: Contact) -> Genesis:
    """Download the genesis without a `Hello`. This node may still refuse the run, but the peer would remember it."""
    try:
        return await fetch_genesis(transport, peer, contact.run_id)
    except (PeerRefused, OtherProtocol):
        raise
    except PeerUnreachable as error:
        raise PeerUnreachable(
            join_sentences(error.problem, "That node may have stopped or changed its address."),
            hint=join_sentences(contact.unreachable_hint, advise_on_peers()),
        ) from error
    except InvalidData as error:
        if contact.origin is None or isinstance(error, UnsupportedFormat):
            raise
        # A wrong ticket may name any peer, which must not end the wait for a corrected one.
        raise PeerUnreachable(f"peer {peer} has sent an invalid reply: {error.problem}") from error


async def _try_in_order(*sources: Callable[[], Awaitable[T]]) -> T:
    """Return the result of the first source that succeeds. If all fail, raise their combined error."""
    errors: list[TransportError | InvalidData] = []
    for source in sources:
        try:
            return await source()
        except UnsupportedFormat:  # Every source has the same data.
            raise
        except (TransportError, InvalidData) as error:
            errors.append(error)
    raise _combine_errors(errors)


async def _race(*sources: Callable[[], Awaitable[T]]) -> T:
    """Like `_try_in_order`, but start one source every `STAGGER_S` without waiting for the earlier ones to fail."""

    async def start(index: int) -> T:
        await asyncio.sleep(index * STAGGER_S)
        return await sources[index]()

    async def wait_for_next() -> T:
        return await next(results)

    tasks = [asyncio.ensure_future(start(index)) for index in range(len(sources))]
    results = iter(asyncio.as_completed(tasks))
    try:
        return await _try_in_order(*(wait_for_next for _ in tasks))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _combine_errors(errors: Sequence[TransportError | InvalidData]) -> TransportError | InvalidData:
    if len(errors) == 1:
        return errors[0]
    for error in errors:
        if isinstance(error, OtherProtocol):  # Sources that are offline must not hide the need to upgrade.
            return error
    problems = [error.problem.rstrip(".") for error in errors]
    hints = dict.fromkeys(error.hint for error in errors)
    return PeerUnreachable("; ".join(problems), hint=join_sentences(*hints))
