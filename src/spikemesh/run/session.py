"""Open a node from its folder: set up its storage, signing key and network connections, and close them on exit.

A *node* is one participant in a shared training run. It exchanges signed *records*, which add or remove weight updates,
and keeps them in its *ledger*. Records travel directly between peers or through a *bucket* (a shared folder or object
store).

A new node joins with a *ticket*, a string that holds the run's ID, a peer's address and any bucket URLs. The node first
downloads the run's immutable description (the *genesis*) and the initial weights.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
import time
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

import msgspec

from spikemesh.codec import compute_run_id, encode_ticket, is_portable_url
from spikemesh.crdt import Genesis
from spikemesh.errors import PeerUnreachable, TicketError
from spikemesh.files import write_file_atomic
from spikemesh.files.lock import find_unsafe_filesystem
from spikemesh.node import (
    BucketBackend,
    BucketClient,
    BucketConfig,
    EventBus,
    Identity,
    Ledger,
    Listener,
    Node,
    NodeStatistics,
    Signer,
    SystemClock,
)
from spikemesh.node.service import DeferredHandler
from spikemesh.run.bootstrap import Contact, Tensors, load_or_fetch_genesis, load_or_fetch_initial_weights
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.config.parsing import parse_duration, quote_path
from spikemesh.run.folder import FolderCleanup, RunFolder
from spikemesh.run.identity import open_signer
from spikemesh.run.monitor.alerts import AlertMonitor
from spikemesh.run.monitor.events import (
    EventLog,
    LimitsActive,
    NodeReturned,
    NodeStarted,
    RequestingRun,
    UnreliableLocks,
)
from spikemesh.run.monitor.relay import RelayMonitor
from spikemesh.run.monitor.statistics import LifetimeTotals, VolunteerLike, collect_statistics
from spikemesh.store import Store
from spikemesh.transport import MeteredTransport, PeerAddress, RateLimiter

STATUS_PERIOD_S = 0.5

LONG_OFFLINE_S = 3600.0
"""At startup, the node logs how long it was offline, unless it was offline for at most this many seconds."""

BUCKET_THREADS = 4
"""The size of each bucket's thread pool. Separate pools keep a hanging bucket from blocking the node's disk I/O."""

SHARED_FOLDER_POLLING = BucketConfig(period_s=1.0, max_period_s=5.0)
REMOTE_POLLING = BucketConfig(period_s=5.0, max_period_s=60.0)
"""Cloud storage charges for every request, so it is polled less often than a shared folder."""


@dataclass(frozen=True, kw_only=True)
class NodeSession:
    """A running node together with its folder, its config and the run's initial weights."""

    folder: RunFolder
    config: NodeConfig
    signer: Signer
    node: Node
    initial_weights: Tensors
    totals: LifetimeTotals
    """Counters, such as bytes sent, that carry over from the node's earlier starts."""
    relay: RelayMonitor
    deadline_s: float | None
    """The value of `Clock.boottime_s()` at which the node stops. None means no time limit."""

    @property
    def ticket(self) -> str:
        return make_ticket(self.folder, self.node.transport.address)

    def statistics(self, volunteer: VolunteerLike | None = None) -> NodeStatistics:
        return msgspec.structs.replace(
            collect_statistics(self.node, self.totals, volunteer),
            exit_in_s=self.exit_in_s,
            max_mbit=self.config.max_mbit,
            unreachable_relay=self.relay.unreachable_url,
        )

    @property
    def exit_in_s(self) -> float | None:
        """The seconds until the time limit, or None if there is no limit."""
        return None if self.deadline_s is None else max(0.0, self.deadline_s - self.node.clock.boottime_s())

    async def write_status_forever(self, volunteer: VolunteerLike | None) -> None:
        """Call `write_status` periodically and once more on exit, and emit alerts such as low disk space.

        `volunteer` is the part of the node that trains, or None if the node does not train.
        """
        alerts = AlertMonitor(self.folder.path)
        try:
            while True:
                free_bytes = shutil.disk_usage(self.folder.path).free
                for event in alerts.poll(self.write_status(volunteer), free_bytes):
                    self.node.events.emit(event)
                await asyncio.sleep(STATUS_PERIOD_S)
        finally:
            self.write_status(volunteer)

    def write_status(self, volunteer: VolunteerLike | None) -> NodeStatistics:
        """Update `status.json` and `peers.json`, and return the statistics that were written."""
        self.folder.write_statistics(stats := self.statistics(volunteer))
        if (addresses := self.node.peers.addresses()) and addresses != self.folder.read_peers():
            self.folder.write_peers(addresses)
        return stats


def make_ticket(folder: RunFolder, peer: PeerAddress) -> str:
    """Encode a ticket for `peer`. It includes only the buckets whose URLs also work on other machines."""
    return encode_ticket(folder.read_run_id(), peer, tuple(filter(is_portable_url, folder.read_config().bucket)))


def get_current_ticket(folder: RunFolder) -> str:
    """Return the ticket of the running node or, if no node is running, a ticket that points to the run's buckets.

    Raises:
        TicketError: If there is neither a running node nor a bucket.
    """
    if folder.is_running and folder.ticket_path.is_file():
        return folder.ticket_path.read_text().strip()
    if folder.read_config().bucket:
        return make_ticket(folder, PeerAddress(id=Identity.load_or_create(folder.path).id))
    raise TicketError(
        f"no node is running in {folder.path}, so a ticket would lead nowhere. Start the node with "
        f"`spikemesh join {quote_path(folder.path)}`."
    )


def open_bucket(url: str, run_id: bytes, rate_limiter: RateLimiter | None = None) -> BucketClient:
    """Return a client, with its own thread pool, for the run's folder inside the bucket at `url`."""
    from spikemesh.transport.bucket import Bucket

    threads = ThreadPoolExecutor(BUCKET_THREADS, thread_name_prefix="bucket")
    offload = partial(asyncio.get_running_loop().run_in_executor, threads)
    return BucketClient(Bucket(f"{url.rstrip('/')}/{run_id.hex()}"), offload, rate_limiter)  # type: ignore[arg-type]


@contextlib.asynccontextmanager
async def open_node(
    folder: RunFolder,
    config: NodeConfig,
    *,
    contact: Contact | None,
    listeners: Sequence[Listener] = (),
    give_up_founder: bool = False,
    cleanup: FolderCleanup | None = None,
    accept_run: Callable[[Genesis], None] = lambda _: None,
) -> AsyncIterator[NodeSession]:
    """Open the node in `folder` for the duration of an `async with` block.

    On exit, the sum of all weight updates is saved, so that the next start does not have to recompute it.

    Args:
        folder: The node's folder, which is locked while the node is open.
        config: The node's options. They are saved in the folder once the node is listening.
        contact: The run ID and the peer from the ticket, or None if the node is restarted without a ticket. If the
            folder lacks the genesis or the initial weights, they are downloaded from a bucket or from this peer.
        listeners: Callbacks that receive the node's events, in addition to the folder's event log.
        give_up_founder: Whether to replace the key that created the run (the founder's key) if that key can no longer
            sign, because its log of past signatures is lost. The new key lacks the founder's special rights. If False,
            `StoreError` is raised instead.
        cleanup: Deletes the newly created files if this call fails before the genesis has been downloaded.
        accept_run: Called with the genesis before any weights are downloaded. It can refuse the run by raising.
    """
    from spikemesh.transport.p2p import P2PTransport

    last_stats = folder.read_statistics()
    with cleanup or contextlib.nullcontext(), Store.open(folder.path) as store:
        clock = SystemClock()
        deadline_s = clock.boottime_s() + parse_duration(config.duration) if config.duration else None
        events = EventBus(clock, EventLog(folder.path), *listeners)
        if last_stats is not None and (offline_s := time.time() - last_stats.time_s) > LONG_OFFLINE_S:
            events.emit(NodeReturned(offline_s=offline_s))
        if (filesystem := find_unsafe_filesystem(folder.path)) is not None:
            events.emit(UnreliableLocks(filesystem=filesystem))
        if contact is not None and not folder.has_genesis:
            has_address = contact.peer.addresses or contact.peer.relay_url
            events.emit(RequestingRun(peer=", ".join((*config.bucket, *([str(contact.peer)] if has_address else [])))))
        signer = open_signer(folder, events, give_up_founder=give_up_founder)
        identity = signer.identity
        # The transport needs the node's request handler, but the node cannot be built until the transport has
        # downloaded the genesis. `deferred_handler` stands in until `deferred_handler.bind` is called below.
        deferred_handler, rate_limiter = DeferredHandler(), RateLimiter.from_mbit(config.max_mbit)
        network = P2PTransport(
            secret_key=identity.secret,
            bind=config.bind,
            last_port=folder.read_port(),
            relay_url=config.relay or None,
            is_contributor=lambda peer: deferred_handler.is_contributor(peer),
            limiter=rate_limiter,
        )
        transport = MeteredTransport(network)
        await transport.start(deferred_handler)
        folder.write_config(config)  # Saved only now, so that an unusable --bind address is not remembered.
        folder.write_port(transport.address)
        try:
            expected_run_id = folder.read_run_id() if contact is None else contact.run_id
            buckets = [open_bucket(url, expected_run_id, rate_limiter) for url in config.bucket]
            genesis = await load_or_fetch_genesis(folder, transport, buckets, contact, accept_run)
            initial_weights = await load_or_fetch_initial_weights(store, transport, buckets, genesis, contact, events)
            initial_parameters, retention_bytes = initial_weights["theta0"], round(config.keep_gb * 1e9)
            ledger = await asyncio.to_thread(
                Ledger.open,
                store,
                genesis,
                compute_run_id(genesis),
                initial_parameters,
                retention_bytes,
                signer.last_record,
            )
            node = Node(
                identity=identity,
                ledger=ledger,
                transport=transport,
                clock=clock,
                rng=random.Random(identity.id),
                name=config.name,
                events=events,
                signer=signer,
            )
            for url, client in zip(config.bucket, buckets, strict=True):
                polling = REMOTE_POLLING if is_portable_url(url) else SHARED_FOLDER_POLLING
                rng = random.Random(identity.id)
                node.add_bucket(BucketBackend(context=node.context, client=client, rng=rng, config=polling))
            deferred_handler.bind(node.handler, ledger.is_contributor)
            relay = transport.address.relay_url
            session = NodeSession(
                folder=folder,
                config=config,
                signer=signer,
                node=node,
                initial_weights=initial_weights,
                totals=LifetimeTotals.from_statistics(last_stats),
                relay=RelayMonitor(relay, network.is_relayed, clock, events),
                deadline_s=deadline_s,
            )
            write_file_atomic(folder.ticket_path, session.ticket.encode() + b"\n")
            events.emit(NodeStarted(run=ledger.run_id.hex(), node=node.id.hex(), ticket=session.ticket, relay=relay))
            if limits := LimitsActive.describe_limits(config):
                events.emit(LimitsActive(limits=limits, folder=str(folder.path)))
            try:
                yield session
            finally:
                await asyncio.to_thread(ledger.save)
        finally:
            await transport.close()
            with contextlib.suppress(OSError):  # Do not mask the original error if the disk is full or read-only.
                folder.ticket_path.unlink(missing_ok=True)


async def connect_to_run(session: NodeSession, contact: Contact | None) -> int:
    """Connect to the ticket's peer and to all previously known peers, and return how many responded.

    Raises:
        PeerUnreachable: If the node joins with a ticket, has no records yet, and reaches neither a peer nor a bucket.
    """
    peers = {peer.id: peer for peer in session.folder.read_peers()}
    if contact is not None:
        peers[contact.peer.id] = contact.peer
    # Save the addresses first, so that a restart can retry without the ticket if connecting fails.
    session.folder.write_peers(tuple(peers.values()))
    num_reached = await session.node.bootstrap(tuple(peers.values()))
    if contact is not None and not num_reached and not len(session.node.ledger.replica.records):
        raise PeerUnreachable(
            f"none of the {len(peers)} known peers responded, and no bucket is reachable. Ask for a fresh ticket "
            "from a running node, or pass a bucket with --bucket."
        )
    return num_reached
