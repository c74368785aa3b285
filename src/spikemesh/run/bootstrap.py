"""Load or download the two things that a node needs before it can start: the genesis and the initial weights.

The *genesis* is the run's immutable definition. Its hash is the run's ID, and it contains the hash of the initial
weights. Both downloads can therefore be verified, even if they come from an untrusted peer.

`startup.open_node` calls both functions at every start. What the folder lacks is requested from the buckets (shared
folders or object storage) first, and then from the peers that the ticket names.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

from spikemesh.errors import (
    BlobMissing,
    InvalidData,
    OtherProtocol,
    PeerRefused,
    PeerUnreachable,
    StoreCorrupt,
    TransportError,
    UnsupportedFormat,
    join_sentences,
)
from spikemesh.notices import Code, Notice
from spikemesh.run.folder import Origin, RunFolder, advise_download, explain_foreign_records
from spikemesh.swarm.clock import run_in_thread
from spikemesh.swarm.codec import (
    DecisionsReply,
    GetDecisions,
    Hello,
    TensorFileLayout,
    Ticket,
    Welcome,
    check_tensors,
    compute_run_id,
    encode_ticket,
    open_vectors,
    sign_proof,
)
from spikemesh.swarm.codec.decisions import MAX_ROSTER_BYTES, decode_new_decisions, decode_stored_roster
from spikemesh.swarm.crdt import Genesis, Roster
from spikemesh.swarm.events import EventBus, describe_damaged_file
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.store_protocol import ROSTER_KEY
from spikemesh.swarm.store import Store, get_blob_path
from spikemesh.swarm.sync.bucket.client import BucketClient
from spikemesh.swarm.sync.bucket.layout import Folder, name_by_hash
from spikemesh.swarm.sync.downloader import fetch_blob
from spikemesh.swarm.sync.multipart import DiskPartCache, PartCache
from spikemesh.swarm.sync.peers import to_peer_address, to_peer_info
from spikemesh.swarm.sync.relaying import SourceSearch
from spikemesh.swarm.sync.rpc import MIN_BYTES_PER_S, REQUEST_TIMEOUT_S, call_peer, fetch_genesis
from spikemesh.swarm.transport import PeerAddress, Transport
from spikemesh.utils.coordinates import Vector, get_initial_shapes
from spikemesh.utils.files.scratch import Blob
from spikemesh.utils.system.proxy import advise_on_peers
from spikemesh.utils.units import format_bytes, quote_path

Tensors = Mapping[str, Vector]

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


T = TypeVar("T")


def make_contact(ticket: Ticket, folder: RunFolder, ticket_url: str = "") -> Contact:
    """Return whom the node in `folder` contacts with this ticket, which may have come from a URL."""
    invite = None if ticket.invite is None else Identity(ticket.invite)
    peers = {peer.id: to_peer_address(peer) for peer in ticket.peers}
    if not ticket.is_public:
        return Contact(ticket.run_id, tuple(peers.values()), invite, ticket.relays)

    text = encode_ticket(ticket.run_id, ticket.peers, relays=ticket.relays, is_public=True)
    saved = folder.read_origin()
    is_repeated = saved is not None and saved.ticket == text
    if saved is not None and is_repeated:
        ticket_url = ticket_url or saved.ticket_url
    # A posted ticket may be months old, so the addresses that the node has learned since its first use are better.
    for known in folder.read_peers():
        if known.id in peers and (is_repeated or not peers[known.id].has_route):
            peers[known.id] = known
    return Contact(ticket.run_id, tuple(peers.values()), invite, ticket.relays, Origin(text, ticket_url))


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


async def load_or_fetch_roster(
    store: Store, transport: Transport, buckets: Sequence[BucketClient], genesis: Genesis, contact: Contact | None
) -> Roster:
    """Return the admin's decisions. A new node asks the ticket's sources, and takes the first valid answer.

    A source can hide decisions. The node then learns of them later, and treats them like any change of the run.
    """
    run_id = compute_run_id(genesis)
    with explain_foreign_records(store.folder):
        roster = decode_stored_roster(store.get_value(ROSTER_KEY) or b"", genesis, run_id)
    if contact is None or RunFolder(store.folder).read_node_id() is not None:
        return roster

    requests = [_fetch_decisions_from_bucket(bucket) for bucket in buckets]
    requests += [_fetch_decisions_from_peer(transport, peer) for peer in contact.dialable_peers]
    tasks = list(map(asyncio.ensure_future, requests))
    try:
        for answer in asyncio.as_completed(tasks, timeout=DECISIONS_TIMEOUT_S):
            with contextlib.suppress(TransportError, InvalidData, TimeoutError):
                return roster.insert(decode_new_decisions(await answer, roster, genesis, run_id=run_id))
    finally:
        for task in tasks:
            task.cancel()
    if contact.origin is not None:  # The caller tries again, so that the user is not told outdated costs.
        raise PeerUnreachable("no peer has sent the run's current settings")
    return roster


async def _fetch_decisions_from_peer(transport: Transport, peer: PeerAddress) -> Sequence[bytes]:
    reply = await call_peer(transport, peer, GetDecisions(), DecisionsReply, DECISIONS_TIMEOUT_S)
    return reply.decisions


async def _fetch_decisions_from_bucket(bucket: BucketClient) -> Sequence[bytes]:
    wires = []
    free_bytes = MAX_ROSTER_BYTES
    for digest in await bucket.list_hashes(Folder.DECISIONS):
        wire = await bucket.get_or_request(name_by_hash(Folder.DECISIONS, digest), digest, free_bytes) or b""
        free_bytes -= len(wire)
        wires.append(wire)
    return wires


def _make_hello(transport: Transport, contact: Contact) -> Hello:
    """Return the first message to a peer. With an invite, it proves membership, which earns more upload capacity."""
    invite = contact.invite
    proof = None if invite is None else sign_proof(contact.run_id, transport.address.id, invite.private_key)
    return Hello(run_id=contact.run_id, address=to_peer_info(transport.address), proof=proof)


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


async def load_or_fetch_initial_weights(
    store: Store,
    transport: Transport,
    buckets: Sequence[BucketClient],
    genesis: Genesis,
    contact: Contact | None,
    events: EventBus,
    retry: Callable[[Callable[[], Awaitable[Blob]]], Awaitable[Blob]] = lambda download: download(),
) -> Tensors:
    """Open the run's initial weights, first downloading them from a bucket or from peers if the store lacks them.

    `retry` runs the download, and may repeat it.

    Raises:
        InvalidData: If the genesis contradicts itself: its size for the weights does not match its tensor shapes.
        StoreCorrupt: If the weights are missing or damaged, and there is neither a bucket nor a peer to ask.
        TransportError: If the download fails.
    """
    expected_bytes = TensorFileLayout.from_shapes(get_initial_shapes(genesis.tensors, genesis.buffers)).num_bytes
    if genesis.init_bytes != expected_bytes:
        raise InvalidData(
            f"This run is invalid: it declares {genesis.init_bytes} bytes of initial weights, but its tensors need "
            f"{expected_bytes}. Nothing was downloaded. Ask whoever gave you the ticket for a ticket to a valid run."
        )
    parts = DiskPartCache(store.pieces, run_in_thread, 2 * genesis.init_bytes)
    path = get_blob_path(store.folder / "blobs", genesis.init_hash)
    if not await run_in_thread(_is_intact, store, genesis.init_hash):
        blob_ref = genesis.init_hash, genesis.init_bytes
        sources = [partial(bucket.fetch_blob, *blob_ref) for bucket in buckets]
        if contact is not None and contact.peers:
            rng = random.Random()
            sources.append(partial(fetch_weights_from_peers, transport, contact, genesis, parts, store.folder, rng))
        if not sources:
            raise StoreCorrupt(
                f"The initial weights, {path}, are missing or damaged.", hint=advise_download(store.folder)
            )
        had_weights = RunFolder(store.folder).read_node_id() is not None
        if had_weights:
            effect = "It holds the initial weights, and will be downloaded if a peer or a bucket has it"
            events.emit(describe_damaged_file(path, effect))
        text = f"downloading the initial weights ({format_bytes(genesis.init_bytes)})"
        events.emit(Notice.info(Code.DOWNLOADING_INITIAL_WEIGHTS, text, num_bytes=genesis.init_bytes))
        try:
            blob = await retry(partial(_try_in_order, *sources))
        except PeerUnreachable as error:
            raise _make_download_error(error, path, store.folder, had_weights=had_weights) from error
        await run_in_thread(store.blobs.put_verified, genesis.init_hash, blob)
    await parts.clear()

    def read_range(offset: int, length: int) -> bytes:
        try:
            return store.blobs.read_range(genesis.init_hash, offset, length)
        except BlobMissing as error:  # The running node has found them damaged, and has not replaced them yet.
            hint = f"Download them again with `spikemesh join {quote_path(store.folder)}`."
            raise StoreCorrupt(f"The initial weights, {path}, are missing or damaged.", hint=hint) from error

    tensors = open_vectors(read_range, store.blobs.size(genesis.init_hash))
    check_tensors(tensors, get_initial_shapes(genesis.tensors, genesis.buffers))
    return tensors


def _make_download_error(error: PeerUnreachable, path: Path, folder: Path, *, had_weights: bool) -> PeerUnreachable:
    hint = (
        "Try again while another node of the run is online, or use a fresh ticket from such a node with "
        f"`spikemesh join TICKET --folder {quote_path(folder)}`."
    )
    if had_weights:
        hint += f" You can also restore {path} from a backup."
    problem = f"cannot download the initial weights: {error.problem}"
    return PeerUnreachable(problem, hint=join_sentences(error.hint, hint))


def _is_intact(store: Store, digest: bytes) -> bool:
    with contextlib.suppress(BlobMissing, StoreCorrupt):
        store.blobs.get(digest)
        return True
    return False


async def fetch_weights_from_peers(
    transport: Transport, contact: Contact, genesis: Genesis, parts: PartCache, folder: Path | None, rng: random.Random
) -> Blob:
    """Download the initial weights from the ticket's peer and the peers that it knows.

    `parts` caches each downloaded part, so that an interrupted download can resume. In a public run, this waits for as
    long as the ticket's peer is busy, because many guests may be joining at once.
    """
    hello = _make_hello(transport, contact)
    peer = contact.peers[0]

    async def greet(candidate: PeerAddress) -> tuple[PeerAddress, Welcome]:
        return candidate, await call_peer(transport, candidate, hello, Welcome)

    async def list_others() -> list[PeerAddress]:
        nonlocal peer
        with contextlib.suppress(PeerUnreachable, InvalidData):
            peer, welcome = await _race(*(partial(greet, candidate) for candidate in contact.dialable_peers))
            return [to_peer_address(other) for other in welcome.peers]
        return []

    def is_trusted(key: bytes) -> bool:
        return key == peer.id

    while True:
        others = await list_others()
        search = SourceSearch(genesis.init_bytes, list_others, is_trusted, rng) if genesis.is_public else None
        try:
            return await fetch_blob(
                transport,
                [peer, *others],
                genesis.init_hash,
                genesis.init_bytes,
                parts,
                folder=folder,
                is_trusted=is_trusted,
                search=search,
            )
        except PeerRefused:  # All sources have been busy.
            continue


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
    if len(errors) == 1 or {type(error) for error in errors} == {OtherProtocol}:
        return errors[0]
    problems = [error.problem.rstrip(".") for error in errors]
    hints = dict.fromkeys(error.hint for error in errors)
    return PeerUnreachable("; ".join(problems), hint=join_sentences(*hints))
