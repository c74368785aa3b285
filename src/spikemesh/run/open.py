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

from spikemesh.codec import encode_ticket, portable, run_id
from spikemesh.errors import PeerUnreachable, TicketError
from spikemesh.files import write_file_atomic
from spikemesh.files.lock import unseen_locks
from spikemesh.node import (
    BucketCalls,
    BucketConfig,
    BucketGossip,
    Door,
    Events,
    Identity,
    Ledger,
    Listener,
    Node,
    NodeStatistics,
    Signer,
    SystemClock,
)
from spikemesh.run.bootstrap import Contact, Tensors, find_genesis, find_start
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.config.parsing import typed
from spikemesh.run.config.times import parse_span
from spikemesh.run.folder import RunFolder, Traces
from spikemesh.run.identity import open_signer
from spikemesh.run.monitor.alerts import News
from spikemesh.run.monitor.events import Asking, AsTold, Back, EventFile, Opened, Unlocked
from spikemesh.run.monitor.relay import RelayWatch
from spikemesh.run.monitor.statistics import Totals, Trains, statistics_of
from spikemesh.store import Store
from spikemesh.transport import Metered, Pace, PeerAddress

STATUS_PERIOD_S = 0.5

LONG_AWAY_S = 3600.0
"""Who was away for less knows it."""

OLDER_KEPT = "kept_bytes"

BUCKET_THREADS = 4
"""Of a bucket's own, so that one that hangs takes no thread from the node's disk."""

SHARED_FOLDER = BucketConfig(period_s=1.0, longest_period_s=5.0)
REMOTE = BucketConfig(period_s=5.0, longest_period_s=60.0)
"""Looks into a remote bucket cost money: one listing per author and a few more."""


@dataclass(frozen=True, kw_only=True)
class OpenNode:
    """A node with what it was opened from. `start` holds the tensors the run began with."""

    folder: RunFolder
    settings: NodeConfig
    signer: Signer
    node: Node
    start: Tensors
    before: Totals
    relay: RelayWatch
    leaves_at_s: float | None
    """When it was told to leave, as `Clock.passed_s` counts."""
    exporting: threading.Lock = field(default_factory=threading.Lock)
    """Held while the merged model is written: a thread that is late must not replace a newer one."""

    @property
    def ticket(self) -> str:
        return make_ticket(self.folder, self.node.transport.address)

    def statistics(self, volunteer: Trains | None = None) -> NodeStatistics:
        return msgspec.structs.replace(
            statistics_of(self.node, self.before, volunteer),
            leaves_s=self.leaves_s,
            max_mbit=self.settings.max_mbit,
            relay_gone=self.relay.gone,
        )

    @property
    def leaves_s(self) -> float | None:
        """How long it still takes part; None where nobody said."""
        return None if self.leaves_at_s is None else max(0.0, self.leaves_at_s - self.node.clock.passed_s())

    async def tell_forever(self, volunteer: Trains | None) -> None:
        """Keep `status.json` and `peers.json` up to date, and leave the last word in them. What is new is an event."""
        news = News(self.folder.path)
        try:
            while True:
                free_bytes = shutil.disk_usage(self.folder.path).free
                for event in news.look(self.tell(volunteer), free_bytes):
                    self.node.events.tell(event)
                await asyncio.sleep(STATUS_PERIOD_S)
        finally:
            self.tell(volunteer)

    def tell(self, volunteer: Trains | None) -> NodeStatistics:
        self.folder.set_statistics(seen := self.statistics(volunteer))
        if (known := self.node.peers.addresses()) and known != self.folder.peers():
            self.folder.set_peers(known)
        return seen


def make_ticket(folder: RunFolder, peer: PeerAddress) -> str:
    """A ticket of this run, with those of its buckets that mean the same on another machine."""
    return encode_ticket(folder.run_id(), peer, tuple(filter(portable, folder.settings().bucket)))


def current_ticket(folder: RunFolder) -> str:
    """What others join with now: that of the running node, else one that leads to the run's buckets.

    `TicketError` if neither is there to answer.
    """
    if folder.is_running and folder.ticket_path.is_file():
        return folder.ticket_path.read_text().strip()
    if folder.settings().bucket:
        return make_ticket(folder, PeerAddress(id=Identity.load_or_create(folder.path).id))
    raise TicketError(
        f"no node runs in {folder.path}, so nobody could answer a ticket. Start it with "
        f"`spikemesh join {typed(folder.path)}`."
    )


def open_bucket(url: str, wanted_run_id: bytes, pace: Pace | None = None) -> BucketCalls:
    """The folder of one run in a bucket, with threads of its own."""
    from spikemesh.transport.bucket import Bucket

    threads = ThreadPoolExecutor(BUCKET_THREADS, thread_name_prefix="bucket")
    offload = partial(asyncio.get_running_loop().run_in_executor, threads)
    return BucketCalls(Bucket(f"{url.rstrip('/')}/{wanted_run_id.hex()}"), offload, pace)  # type: ignore[arg-type]


@contextlib.asynccontextmanager
async def open_node(
    folder: RunFolder,
    settings: NodeConfig,
    *,
    contact: Contact | None,
    listeners: Sequence[Listener] = (),
    not_founder: bool = False,
    traces: Traces | None = None,
) -> AsyncIterator[OpenNode]:
    """Open the node of `folder`; with a contact (run id, address), first get from it what is not here yet.

    The folder keeps the settings. The node's events go to `listeners`, and into its folder. On the way out the sum is
    saved, so that nothing has to be folded again.
    Only with `not_founder` a founder's key that may sign no more gives way to a new one. `traces` go where
    no run was found.
    """
    from spikemesh.transport.p2p import P2PTransport

    last = folder.statistics()
    with traces or contextlib.nullcontext(), Store.open(folder.path) as store:
        settings = _with_older(store, settings)
        clock = SystemClock()
        leaves_at_s = clock.passed_s() + parse_span(settings.stay) if settings.stay else None
        events = Events(clock, EventFile(folder.path), *listeners)
        if last is not None and (away_s := time.time() - last.time_s) > LONG_AWAY_S:
            events.tell(Back(away_s=away_s))
        if (kind := unseen_locks(folder.path)) is not None:
            events.tell(Unlocked(kind=kind))
        if contact is not None and not folder.has_genesis:
            is_dialled = contact[1].addresses or contact[1].relay_url
            events.tell(Asking(peer=", ".join((*settings.bucket, *([str(contact[1])] if is_dialled else [])))))
        signer = open_signer(folder, store, events, not_founder=not_founder)
        identity = signer.identity
        door, pace = Door(), Pace.of_mbit(settings.max_mbit)
        network = P2PTransport(
            secret_key=identity.secret,
            bind=settings.bind,
            last_port=folder.last_port(),
            relay_url=settings.relay or None,
            counts=lambda peer: door.counts(peer),
            pace=pace,
        )
        transport = Metered(network)
        await transport.start(door)
        folder.set_settings(settings)  # not before: an address that cannot be listened on would stay
        if store.get_value(OLDER_KEPT):
            store.set_value(OLDER_KEPT, b"")
        folder.set_port(transport.address)
        try:
            wanted = folder.run_id() if contact is None else contact[0]
            buckets = [open_bucket(url, wanted, pace) for url in settings.bucket]
            genesis = await find_genesis(folder, transport, buckets, contact)
            start = await find_start(store, transport, buckets, genesis, contact, events)
            kept_bytes = round(settings.keep_gb * 1e9)
            ledger = await asyncio.to_thread(
                Ledger.open, store, genesis, run_id(genesis), start["theta0"], kept_bytes, signer.newest
            )
            node = Node(
                identity=identity,
                ledger=ledger,
                transport=transport,
                clock=clock,
                rng=random.Random(identity.id),
                name=settings.name,
                events=events,
                signer=signer,
            )
            for url, calls in zip(settings.bucket, buckets, strict=True):
                node.add_bucket(
                    BucketGossip(
                        context=node.context,
                        calls=calls,
                        rng=random.Random(identity.id),
                        config=REMOTE if portable(url) else SHARED_FOLDER,
                    )
                )
            door.open_to(node.serve, ledger.counts)
            relay = transport.address.relay_url
            opened = OpenNode(
                folder=folder,
                settings=settings,
                signer=signer,
                node=node,
                start=start,
                before=Totals.of(last),
                relay=RelayWatch(relay, network.is_relayed, clock, events),
                leaves_at_s=leaves_at_s,
            )
            write_file_atomic(folder.ticket_path, opened.ticket.encode() + b"\n")
            events.tell(Opened(run=ledger.run_id.hex(), node=node.id.hex(), ticket=opened.ticket, relay=relay))
            if told := AsTold.parts_of(settings):
                events.tell(AsTold(parts=told, folder=str(folder.path)))
            try:
                yield opened
            finally:
                await asyncio.to_thread(ledger.save)
        finally:
            await transport.close()
            with contextlib.suppress(OSError):  # a full or read-only disk is what ends it, and said already
                folder.ticket_path.unlink(missing_ok=True)


def _with_older(store: Store, settings: NodeConfig) -> NodeConfig:
    """An earlier version had one of the settings in the store."""
    older = store.get_value(OLDER_KEPT)
    if older and settings.keep_gb == NodeConfig().keep_gb:
        return settings.changed({"keep-gb": int(older) / 1e9})
    return settings


async def enter_run(opened: OpenNode, contact: Contact | None) -> int:
    """Greet the contact and whoever was known before; `PeerUnreachable` if a newcomer finds nobody."""
    contacts = {peer.id: peer for peer in opened.folder.peers()}
    if contact is not None:
        contacts[contact[1].id] = contact[1]
    opened.folder.set_peers(tuple(contacts.values()))  # before anything can go wrong
    answered = await opened.node.enter(tuple(contacts.values()))
    if contact is not None and not answered and not len(opened.node.ledger.replica.records):
        raise PeerUnreachable(
            f"nobody of {len(contacts)} known peers answers, and no bucket. Ask for a fresh ticket of a running node, "
            "or name a bucket with --bucket."
        )
    return answered
