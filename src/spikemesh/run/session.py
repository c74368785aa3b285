"""One running node, from its folder: opens everything that a node is handed, and closes it in order."""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
import threading
import time
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial

import msgspec

from spikemesh.codec import compute_run_id, encode_ticket, is_portable_url
from spikemesh.errors import PeerUnreachable, TicketError
from spikemesh.files import write_file_atomic
from spikemesh.files.lock import find_unsafe_filesystem
from spikemesh.node import (
    BucketBackend,
    BucketClient,
    BucketConfig,
    DeferredHandler,
    EventBus,
    Identity,
    Ledger,
    Listener,
    Node,
    NodeStatistics,
    Signer,
    SystemClock,
)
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
"""Who was away for less knows it."""

BUCKET_THREADS = 4
"""Of a bucket's own, so that one that hangs takes no thread from the node's disk."""

SHARED_FOLDER_POLLING = BucketConfig(period_s=1.0, max_period_s=5.0)
REMOTE_POLLING = BucketConfig(period_s=5.0, max_period_s=60.0)
"""Looks into a remote bucket cost money: one listing per author and a few more."""


@dataclass(frozen=True, kw_only=True)
class NodeSession:
    """A node with what it was opened from. `start` holds the tensors the run began with."""

    folder: RunFolder
    config: NodeConfig
    signer: Signer
    node: Node
    initial_weights: Tensors
    totals: LifetimeTotals
    relay: RelayMonitor
    deadline_s: float | None
    """When it was told to leave, as `Clock.passed_s` counts."""
    export_lock: threading.Lock = field(default_factory=threading.Lock)
    """Held while the merged model is written: a thread that is late must not replace a newer one."""

    @property
    def ticket(self) -> str:
        return make_ticket(self.folder, self.node.transport.address)

    def statistics(self, volunteer: VolunteerLike | None = None) -> NodeStatistics:
        return msgspec.structs.replace(
            collect_statistics(self.node, self.totals, volunteer),
            leaves_s=self.exit_in_s,
            max_mbit=self.config.max_mbit,
            relay_gone=self.relay.unreachable_url,
        )

    @property
    def exit_in_s(self) -> float | None:
        """How long it still takes part; None where nobody said."""
        return None if self.deadline_s is None else max(0.0, self.deadline_s - self.node.clock.boottime_s())

    async def write_status_forever(self, volunteer: VolunteerLike | None) -> None:
        """Keep `status.json` and `peers.json` up to date, and leave the last word in them. What is new is an event."""
        alerts = AlertMonitor(self.folder.path)
        try:
            while True:
                free_bytes = shutil.disk_usage(self.folder.path).free
                for event in alerts.poll(self.write_status(volunteer), free_bytes):
                    self.node.events.emit(event)
                await asyncio.sleep(STATUS_PERIOD_S)
        finally:
            self.tell(volunteer)

    def write_status(self, volunteer: VolunteerLike | None) -> NodeStatistics:
        self.folder.write_statistics(stats := self.statistics(volunteer))
        if (addresses := self.node.peers.addresses()) and addresses != self.folder.read_peers():
            self.folder.write_peers(addresses)
        return stats


def make_ticket(folder: RunFolder, peer: PeerAddress) -> str:
    """A ticket of this run, with those of its buckets that mean the same on another machine."""
    return encode_ticket(folder.read_run_id(), peer, tuple(filter(is_portable_url, folder.read_config().bucket)))


def get_current_ticket(folder: RunFolder) -> str:
    """What others join with now: that of the running node, else one that leads to the run's buckets.

    `TicketError` if neither is there to answer.
    """
    if folder.is_running and folder.ticket_path.is_file():
        return folder.ticket_path.read_text().strip()
    if folder.read_config().bucket:
        return make_ticket(folder, PeerAddress(id=Identity.load_or_create(folder.path).id))
    raise TicketError(
        f"no node runs in {folder.path}, so nobody could answer a ticket. Start it with "
        f"`spikemesh join {quote_path(folder.path)}`."
    )


def open_bucket(url: str, run_id: bytes, rate_limiter: RateLimiter | None = None) -> BucketClient:
    """The folder of one run in a bucket, with threads of its own."""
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
    not_founder: bool = False,
    cleanup: FolderCleanup | None = None,
) -> AsyncIterator[NodeSession]:
    """Open the node of `folder`; with a contact (run id, address), first get from it what is not here yet.

    The folder keeps the settings. The node's events go to `listeners`, and into its folder. On the way out the sum is
    saved, so that nothing has to be folded again.
    Only with `not_founder` a founder's key that may sign no more gives way to a new one. `traces` go where
    no run was found.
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
            has_address = contact[1].addresses or contact[1].relay_url
            events.emit(RequestingRun(peer=", ".join((*config.bucket, *([str(contact[1])] if has_address else [])))))
        signer = open_signer(folder, events, not_founder=not_founder)
        identity = signer.identity
        gate, rate_limiter = DeferredHandler(), RateLimiter.from_mbit(config.max_mbit)
        network = P2PTransport(
            secret_key=identity.secret,
            bind=config.bind,
            last_port=folder.read_port(),
            relay_url=config.relay or None,
            is_contributor=lambda peer: gate.is_contributor(peer),
            limiter=rate_limiter,
        )
        transport = MeteredTransport(network)
        await transport.start(gate)
        folder.write_config(config)  # not before: an address that cannot be listened on would stay
        folder.write_port(transport.address)
        try:
            expected_run_id = folder.read_run_id() if contact is None else contact[0]
            buckets = [open_bucket(url, expected_run_id, rate_limiter) for url in config.bucket]
            genesis = await load_or_fetch_genesis(folder, transport, buckets, contact)
            initial_weights = await load_or_fetch_initial_weights(store, transport, buckets, genesis, contact, events)
            retention_bytes = round(config.keep_gb * 1e9)
            ledger = await asyncio.to_thread(
                Ledger.open,
                store,
                genesis,
                compute_run_id(genesis),
                initial_weights["theta0"],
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
                node.add_bucket(
                    BucketBackend(
                        context=node.context,
                        client=client,
                        rng=random.Random(identity.id),
                        config=REMOTE_POLLING if is_portable_url(url) else SHARED_FOLDER_POLLING,
                    )
                )
            gate.bind(node.handler, ledger.is_contributor)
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
            with contextlib.suppress(OSError):  # a full or read-only disk is what ends it, and said already
                folder.ticket_path.unlink(missing_ok=True)


async def connect_to_run(session: NodeSession, contact: Contact | None) -> int:
    """Greet the contact and whoever was known before; `PeerUnreachable` if a newcomer finds nobody."""
    contacts = {peer.id: peer for peer in session.folder.read_peers()}
    if contact is not None:
        contacts[contact[1].id] = contact[1]
    session.folder.write_peers(tuple(contacts.values()))  # before anything can go wrong
    num_reached = await session.node.bootstrap(tuple(contacts.values()))
    if contact is not None and not num_reached and not len(session.node.ledger.replica.records):
        raise PeerUnreachable(
            f"nobody of {len(contacts)} known peers answers, and no bucket. Ask for a fresh ticket of a running node, "
            "or name a bucket with --bucket."
        )
    return num_reached
