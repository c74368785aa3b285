"""Open a node from its folder: set up its storage, signing key and network connections, and close them on exit.

`open_node` does this for `join.run_node` and for the admin's commands, in this order:

1. Lock the folder, repair damaged files, and load the node's key.
2. Open the transport and the buckets.
3. Load or download the genesis and the admin's decisions.
4. Load the ledger, and build the `Node` with its extension.
5. Have the node download the initial weights if it lacks them, and then start to answer requests.

The caller then starts the node's tasks, and calls `connect_to_run`.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh.errors import PeerUnreachable, TicketError
from spikemesh.notices import Code, Notice
from spikemesh.run.admin.applicants import format_key_code
from spikemesh.run.admin.credits import clean_name, is_name_altered
from spikemesh.run.config.limits import LiveConfig
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.costs.traffic import TrafficMeter
from spikemesh.run.damage import restore_files, save_backups
from spikemesh.run.download.bootstrap import (
    Contact,
    Overview,
    advise_on_buckets,
    load_or_fetch_genesis,
    load_or_fetch_overview,
)
from spikemesh.run.download.initial_weights import InitialWeights, fetch_from_callers, fetch_if_missing
from spikemesh.run.download.waiting import Waiter
from spikemesh.run.folder import FolderCleanup, RunFolder, explain_foreign_records
from spikemesh.run.keys import load_admin_key, load_identity, write_ticket
from spikemesh.run.model_functions import ModelFunctions
from spikemesh.run.monitor.event_log import log_event
from spikemesh.run.monitor.relay import RelayMonitor, is_cut_off
from spikemesh.run.monitor.sealing import SealingMonitor
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.run.restore.keeper import RestoreKeeper
from spikemesh.run.restore.set_aside import finish_catching_up
from spikemesh.run.session import NodeSession, replace_old_status
from spikemesh.run.target import choose_relay
from spikemesh.run.vouchers import find_voucher_key
from spikemesh.swarm.clock import SystemClock
from spikemesh.swarm.codec import compute_run_id, is_portable_url
from spikemesh.swarm.crdt import Genesis, Roster
from spikemesh.swarm.events import EventBus, Listener
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.node import Node
from spikemesh.swarm.store import Store
from spikemesh.swarm.sync.bucket.backend import BucketBackend, BucketConfig
from spikemesh.swarm.sync.bucket.client import BucketClient
from spikemesh.swarm.transport import PeerAddress, RateLimiter, Transport, assume_stranger
from spikemesh.swarm.transport.offline import OfflineTransport
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files.atomic import discard
from spikemesh.utils.units import format_duration, quote_path

if TYPE_CHECKING:
    from spikemesh.swarm.transport.p2p import P2PTransport
    from spikemesh.swarm.transport.relays import Relays

LONG_OFFLINE_S = 3600.0
"""At startup, the node logs how long it was offline, unless it was offline for at most this many seconds."""

DYNAMIC_PORTS = range(49152, 65536)
"""IANA assigns none of these to a service."""

BUCKET_THREADS = 4
"""The size of each bucket's thread pool. Separate pools keep a hanging bucket from blocking the node's disk I/O."""

SHARED_FOLDER_POLLING = BucketConfig(period_s=1.0, max_period_s=5.0)
REMOTE_POLLING = BucketConfig(period_s=5.0, max_period_s=60.0)
"""Cloud storage charges for every request, so it is polled less often than a shared folder."""


def open_bucket(
    url: str, run_id: bytes, rate_limiter: RateLimiter | None = None, scratch_folder: Path | None = None
) -> BucketClient:
    """Return a client, with its own thread pool, for the run's folder inside the bucket at `url`."""
    from spikemesh.swarm.transport.bucket import Bucket

    threads = ThreadPoolExecutor(BUCKET_THREADS, thread_name_prefix="bucket")
    offload = partial(asyncio.get_running_loop().run_in_executor, threads)
    return BucketClient(Bucket(f"{url.rstrip('/')}/{run_id.hex()}"), offload, rate_limiter, scratch_folder)  # type: ignore[arg-type]


@contextlib.asynccontextmanager
async def open_node(
    folder: RunFolder,
    config: NodeConfig,
    *,
    model: ModelFunctions,
    contact: Contact | None,
    listeners: Sequence[Listener] = (),
    save_config: Callable[[RunFolder, NodeConfig], None] = RunFolder.write_config,
    cleanup: FolderCleanup | None = None,
    accept_run: Callable[[Overview, EventBus], None] = lambda *_: None,
    is_serving: bool = False,
    deadline_s: float | None = None,
    meter: TrafficMeter | None = None,
    is_alone: bool = False,
) -> AsyncIterator[NodeSession]:
    """Open the node in `folder` for the duration of an `async with` block.

    Args:
        folder: The node's folder, which is locked while the node is open.
        config: The node's options.
        model: The functions through which the node screens guests' updates and scores the model.
        contact: The content of the ticket, or None if the node is restarted without one. If the folder lacks the
            genesis or the initial weights, they are downloaded from a bucket or from the ticket's peers.
        listeners: Callbacks that receive the node's events, in addition to the folder's event log.
        save_config: Saves `config` in the folder, once the node is listening and has accepted the run.
        cleanup: Deletes the newly created files if this call fails before the genesis has been downloaded.
        accept_run: Called in a thread before any weights are downloaded. It can refuse the run by raising.
        is_serving: Whether the node takes the updates of guests and measures the validation curve, if that is its role.
            A node that runs for one command does neither.
        deadline_s: The value of `Clock.boottime_s()` at which the node stops.
        meter: Counts the node's traffic, and raises `TrafficLimitReached` at its limit. Without it, as for one
            command, the traffic counts too, but has no limit.
        is_alone: Whether the node opens no socket.
    """
    meter = meter or TrafficMeter(folder)
    origin = None if contact is None else contact.origin

    def save_choices() -> None:
        save_config(folder, config)
        if contact is not None:
            folder.write_ticket_relays(contact.relays)
        if origin is not None:
            folder.write_origin(origin)

    roster: Roster

    async def accept(genesis: Genesis) -> None:
        nonlocal roster
        overview = await load_or_fetch_overview(store, transport, buckets, genesis, contact)
        roster = overview.roster
        await asyncio.to_thread(accept_run, overview, events)
        save_choices()  # This happens only now, so that options that cannot work are not remembered.

    last_stats = folder.read_statistics()
    is_new = folder.read_node_id() is None
    with (
        cleanup or contextlib.nullcontext(),
        Store.open(folder.path, create=is_new) as store,
        contextlib.ExitStack() as stack,
    ):
        clock = SystemClock()
        events = EventBus(clock, partial(log_event, folder.path), *listeners)
        _report_start(folder, config, contact, last_stats, events)
        for damage in restore_files(folder):
            events.emit(damage)
        stack.enter_context(meter.open(events))
        meter.check()
        if contact is not None and contact.invite is not None:
            folder.write_invite(contact.invite)
        identity = load_identity(folder) or Identity.load_or_create(folder.path)
        relay = "none" if is_alone else await _choose_relay(folder, config, contact, events)
        relays = _resolve_relays(relay, config, contact, last_stats, events)
        rate_limiter = RateLimiter.from_mbit(config.max_mbit)
        network: contextlib.AbstractAsyncContextManager[P2PTransport | OfflineTransport]
        if is_alone:
            network = contextlib.nullcontext(OfflineTransport(identity.id))
        else:
            network = _listen(folder, config, contact, identity, relays, rate_limiter)
        async with network as transport:
            expected_run_id = folder.read_run_id() if contact is None else contact.run_id
            buckets = [open_bucket(url, expected_run_id, rate_limiter, folder.path) for url in config.bucket]
            meter.watch(partial(_count_traffic, transport, buckets))
            if origin is not None and not folder.has_genesis:  # The node may be stopped before anybody responds.
                save_choices()
            waiter = Waiter(origin, config, clock, events, deadline_s, format_key_code(identity.id.hex()))
            genesis = await waiter.retry(partial(load_or_fetch_genesis, folder, transport, buckets, contact, accept))
            model = model.for_run(genesis)

            initial_weights = InitialWeights(store, genesis)
            ledger = await asyncio.to_thread(load_ledger, store, genesis, initial_weights, config)
            make_scorer = model.make_scorer if is_serving else None
            admin_key = load_admin_key(genesis)
            node = Node(
                identity=identity,
                ledger=ledger,
                transport=transport,
                clock=clock,
                rng=random.Random(identity.id),
                invite=folder.read_invite(),
                admin_key=admin_key,
                voucher_key=find_voucher_key(folder, roster, admin_key),
                score=None if make_scorer is None else make_scorer(genesis, folder),
                name=config.name,
                is_training=False,  # Peers would otherwise count it as a worker while it downloads.
                events=events,
            )
            if node.scorer is not None:
                node.scorer.is_alone = is_alone
            transport.is_member = node.peers.is_member
            transport.is_established = node.peers.is_established
            _add_buckets(node, config.bucket, buckets)
            await node.admission.admit_decisions([decision.wire for decision in roster.signed])
            effective_config = config.with_options({"relay": relay})  # An aggregator's default link depends on it.
            node.extension = await asyncio.to_thread(model.make_extension, node, effective_config, is_serving)

            holders = (contact or Contact(expected_run_id, ()))._replace(peers=_list_known_peers(folder, contact))
            is_recovering = folder.is_recovering
            if is_recovering:  # It knows no peer to ask, so it must let them call first.
                await transport.start(node.handler)
                await fetch_from_callers(initial_weights, node, waiter)
            else:
                peers = holders.dialable_peers
                await meter.run_during(fetch_if_missing(initial_weights, node, peers, waiter, will_train=config.train))
            folder.write_node_id(identity.id)
            save_backups(folder)
            node.is_training = config.train
            if not is_recovering:
                await transport.start(node.handler)

            session = NodeSession(
                folder=folder,
                config=config,
                model=model,
                node=node,
                initial_weights=initial_weights.tensors,
                last_stats=last_stats,
                relay=RelayMonitor(relays, transport.wait_for_relay, partial(is_cut_off, node), clock, events),
                sealing=SealingMonitor(node),
                restore_keeper=RestoreKeeper(folder.path, node.context, round(config.restore_gb * 1e9), last_stats),
                deadline_s=deadline_s,
                meter=meter,
                live_config=meter.config or LiveConfig(folder.path, config),
                is_alone=is_alone,
            )
            _announce(session)
            try:
                yield session
            finally:
                replace_old_status(session)


@contextlib.asynccontextmanager
async def _listen(
    folder: RunFolder,
    config: NodeConfig,
    contact: Contact | None,
    identity: Identity,
    relays: Relays,
    rate_limiter: RateLimiter | None,
) -> AsyncIterator[P2PTransport]:
    """Accept connections during the block. Afterward, delete the ticket, which names this address."""
    from spikemesh.swarm.transport.p2p import P2PTransport

    transport = P2PTransport(
        secret_key=identity.secret,
        bind=config.bind,
        last_port=folder.read_port() or derive_port(identity.id),
        relay_urls=relays.urls,
        contacts={peer.id for peer in _list_known_peers(folder, contact)},
        is_member=assume_stranger,
        limiter=rate_limiter,
    )
    await transport.open()
    try:
        folder.write_port(transport.address)
        yield transport
    finally:
        await transport.close()
        discard(folder.ticket_path)  # Do not mask the original error if the disk is full or read-only.


def _count_traffic(transport: Transport, buckets: Sequence[BucketClient]) -> int:
    wire = transport.statistics()
    return wire.wire_sent_bytes + wire.wire_received_bytes + sum(bucket.num_moved_bytes for bucket in buckets)


def derive_port(key: bytes) -> int:
    """Return the port that a node tries at its first start.

    It follows from the node's key, so that a node which has lost its folder listens where its peers look for it.
    """
    return DYNAMIC_PORTS[int.from_bytes(key, "big") % len(DYNAMIC_PORTS)]


def _list_known_peers(folder: RunFolder, contact: Contact | None) -> tuple[PeerAddress, ...]:
    """Return the ticket's peers, and then the others that the node has saved."""
    peers = {} if contact is None else {peer.id: peer for peer in contact.peers}
    for peer in folder.read_peers():
        peers.setdefault(peer.id, peer)
    return tuple(peers.values())


def _add_buckets(node: Node, urls: Sequence[str], clients: Sequence[BucketClient]) -> None:
    for url, client in zip(urls, clients, strict=True):
        polling = REMOTE_POLLING if is_portable_url(url) else SHARED_FOLDER_POLLING
        rng = random.Random()  # With a fixed seed, each start would check the same objects for damage.
        node.add_bucket(BucketBackend(context=node.context, client=client, rng=rng, config=polling))


def _announce(session: NodeSession) -> None:
    node = session.node
    if not session.is_alone:
        write_ticket(session.folder, node.transport.address)
    # The ticket is a secret, so no event contains it.
    run_id = node.ledger.run_id.hex()
    relay = str(session.relay.relays) or None
    lines = [f"run    {run_id}", f"node   {node.id.hex()}"]
    if relay is not None:
        lines.append(f"relay  {relay}")
    node.events.emit(Notice.info(Code.NODE_STARTED, lines, run=run_id, node=node.id.hex(), relay=relay))

    config = session.config
    if node.ledger.genesis.is_public and is_name_altered(config.name):
        listed = clean_name(config.name)
        text = f"the run's page keeps only the letters and digits of a short name, so it shows yours as {listed!r}"
        hint = "To choose another, start the node with --name."
        node.events.emit(Notice.warning(Code.NAME_ALTERED, text, hint=hint, listed=listed))

    # The limits are saved options, which the user may have set long ago.
    limits = []
    if config.train and config.hours:
        limits.append(f"trains only during the hours {config.hours}")
    if config.train and config.only_idle:
        limits.append("trains only while the machine is otherwise idle")
    if config.train and config.max_load < 100:
        limits.append(f"trains {config.max_load} % of the time")
    if config.max_mbit:
        limits.append(f"sends at most {config.max_mbit:g} Mbit/s")
    if monthly_gb := session.live_config.read().monthly_gb:
        limits.append(f"rests after {monthly_gb:g} GB of traffic in a month")
    if config.duration:
        limits.append(f"stops after {config.duration}")
    if limits:
        hint = f"See its saved options with `spikemesh config {quote_path(session.folder.path)}`."
        node.events.emit(Notice.warning(Code.LIMITS_ACTIVE, f"this node {'; '.join(limits)}", hint=hint, limits=limits))


def _report_start(
    folder: RunFolder, config: NodeConfig, contact: Contact | None, last_stats: NodeStatistics | None, events: EventBus
) -> None:
    if last_stats is not None and (offline_s := time.time() - last_stats.time_s) > LONG_OFFLINE_S:
        text = f"this node was offline for {format_duration(offline_s)}"
        events.emit(Notice.info(Code.NODE_RETURNED, text, offline_s=offline_s))
    if contact is not None and (unused := [url for url in contact.buckets if url not in config.bucket]):
        text = "this node does not use the buckets that the ticket names"
        events.emit(Notice.warning(Code.TICKET_BUCKETS_UNUSED, text, hint=advise_on_buckets(unused)))
    if contact is not None and not folder.has_genesis:
        sources = ", ".join((*config.bucket, *map(str, contact.dialable_peers[:1])))
        events.emit(Notice.info(Code.REQUESTING_RUN, f"requesting the run from {sources}", peer=sources))


async def _choose_relay(folder: RunFolder, config: NodeConfig, contact: Contact | None, events: EventBus) -> str:
    """Call `choose_relay` at each start, because a relay's address or the owner's permission may have changed."""
    ticket_relays = folder.read_ticket_relays() if contact is None else contact.relays
    try:
        return await asyncio.to_thread(choose_relay, config, ticket_relays)
    except TicketError as error:
        text = f"this node uses no relays, because {error.problem}"
        events.emit(Notice.warning(Code.RELAYS_DIFFER, text, hint=error.hint, ticket_relays=ticket_relays))
        return "none"


def _resolve_relays(
    relay: str, config: NodeConfig, contact: Contact | None, last_stats: NodeStatistics | None, events: EventBus
) -> Relays:
    from spikemesh.swarm.transport.relays import PUBLIC_TERMS, resolve_relays

    relays = resolve_relays(relay, config.bind)
    if relays.is_public and not (last_stats is not None and last_stats.uses_public_relays):
        text = (
            "peers that cannot connect directly meet through the public relays of the iroh project. These see IP "
            "addresses, public keys and who talks to whom, but no content. They "
            f"{PUBLIC_TERMS}"
        )
        hint = "Name your own relay (--relay), or turn relays off (--relay none)."
        events.emit(Notice.warning(Code.USING_PUBLIC_RELAYS, text, hint=hint))
    if contact is not None and not set(resolve_relays(contact.relays, config.bind).urls) <= set(relays.urls):
        ticket_relays = contact.relays or "public"
        text = "this node does not use all of the ticket's relays, so it may not reach peers that are behind NAT"
        hint = f"Use the ticket's (--relay {quote_path(ticket_relays)})."
        events.emit(Notice.warning(Code.RELAYS_DIFFER, text, hint=hint, ticket_relays=ticket_relays))
    return relays


def load_ledger(store: Store, genesis: Genesis, theta0: Vector, config: NodeConfig) -> Ledger:
    """Load the records and the merged model that a node has saved. Raise `StateDamaged` if they are damaged."""
    with explain_foreign_records(store.folder):
        return Ledger(store, genesis, compute_run_id(genesis), theta0, round(config.keep_gb * 1e9))


async def connect_to_run(session: NodeSession, contact: Contact | None, *, is_patient: bool = False) -> int:
    """Connect to the ticket's peers and to all previously known peers, and return how many responded.

    A node that has set a damaged state aside waits here until it has regained its model.

    Args:
        is_patient: Whether to wait longer for them, because the node will stop before gossip could reach them.

    Raises:
        PeerUnreachable: If the node joins a private run, has no records yet, and reaches neither a peer nor a bucket.
    """
    peers = _list_known_peers(session.folder, contact)
    proofs = session.folder.read_peer_proofs()
    # Save the addresses first, so that a restart can retry without the ticket if connecting fails.
    session.folder.write_peers(peers, proofs)
    may_start = partial(finish_catching_up, session.folder)
    num_reached = await session.node.bootstrap(peers, proofs, is_patient=is_patient, may_start=may_start)
    if contact is not None and contact.origin is None and not num_reached and not len(session.node.ledger.records):
        raise PeerUnreachable(
            f"none of the {len(peers)} known peers responded, and no bucket is reachable.",
            hint=contact.unreachable_hint,
        )
    return num_reached
