"""The `Node` class, which keeps one machine's copy of a run in sync with other nodes.

Nodes exchange *records*, which are signed messages that add or remove a weight update (a *delta*). Each node stores its
records in its *ledger*, together with the exact sum of the deltas (the *accumulator*).

A node does not train. `Volunteer` adds training on top of it. The ledger, transport, clock and random generator are
passed in, so the same code runs in the simulator. A node consists of these parts:

- Sync backends exchange records with *buckets* (shared storage) and with random peers (*gossip*).
- `Admission` validates incoming records and writes them to the ledger.
- `Service` answers requests from peers.
- `CatchUp` downloads a *snapshot*, a copy of a peer's records and accumulator, when the node is new or far behind.
- `Recomputer` rebuilds the accumulator when there is reason to doubt it.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
from collections.abc import Iterable

from spikemesh import __version__
from spikemesh.codec import Hello
from spikemesh.crdt import Record
from spikemesh.node.admission import Admission
from spikemesh.node.backends.base import NodeContext, SyncBackend
from spikemesh.node.backends.bucket import BucketBackend
from spikemesh.node.backends.gossip import GossipBackend, GossipConfig
from spikemesh.node.catch_up import CatchUp
from spikemesh.node.clock import Clock, Offload, run_in_thread
from spikemesh.node.events import AccumulatorUpdated, DeltaMissing, DuplicateKeyDetected, EventBus
from spikemesh.node.identity import Identity
from spikemesh.node.ledger import Ledger
from spikemesh.node.peers import PeerTable, to_peer_info
from spikemesh.node.recompute import Recomputer
from spikemesh.node.service import Service
from spikemesh.node.signer import Signer
from spikemesh.node.snapshot_server import SnapshotServer
from spikemesh.transport import PeerAddress, Transport

MAX_GREETED = 16
"""Maximum number of contacts (known peer addresses) to greet at startup. Gossip reaches the others later."""

GREET_GRACE_S = 0.5
"""At startup, how long to wait for the remaining contacts after the first contact has responded."""

SNAPSHOT_TIMEOUT_S = 600.0
"""Longest time that a new node suspends gossip while it downloads its first snapshot (see `Node.bootstrap`)."""

CATCH_UP_TIMEOUT_S = 30.0
"""Longest time that a starting node syncs with its contacts before it trains. Gossip delivers any remaining records."""


class Node:
    """One participant in a run.

    To start it, make the transport send incoming requests to the node's `handler` attribute. Then await `run` and
    `bootstrap` concurrently.

    Args:
        name: The display name that peers see.
        offload: Runs blocking work outside the event loop.
        signer: Knows which records this node has signed. If given, this node reports any other node that uses its key.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        ledger: Ledger,
        transport: Transport,
        clock: Clock,
        rng: random.Random,
        name: str = "",
        events: EventBus | None = None,
        gossip: GossipConfig | None = None,
        offload: Offload = run_in_thread,
        signer: Signer | None = None,
    ) -> None:
        self.ledger, self.transport, self.clock, self.offload = ledger, transport, clock, offload
        self.id, self.name = transport.address.id, name
        self.events = events or EventBus(clock)
        for reason in ledger.load_errors:
            self.events.emit(DeltaMissing(reason=reason))
        self.peers = PeerTable(self.id, clock, rng, self.events, ledger.is_contributor)
        self.admission = Admission(
            ledger=ledger,
            transport=transport,
            peers=self.peers,
            offload=offload,
            events=self.events,
            on_insert=self._on_insert,
            on_behind=lambda peer: self.catch_up.report_behind(peer),
            on_seen=self._check_for_duplicate_key,
        )
        snapshots = SnapshotServer(ledger, clock)
        self.context = NodeContext(
            identity=identity,
            ledger=ledger,
            admission=self.admission,
            snapshots=snapshots,
            recomputer=Recomputer(ledger, self.admission, snapshots, self.events, clock),
            clock=clock,
            events=self.events,
            offload=offload,
        )
        self.catch_up = CatchUp(self.context, transport, self.peers)
        self.gossip = GossipBackend(
            context=self.context,
            config=gossip or GossipConfig(),
            make_hello=self._make_hello,
            peers=self.peers,
            transport=transport,
            rng=rng,
        )
        self.backends: list[SyncBackend] = [self.gossip]
        """The sync backends. Add any others before calling `run`."""
        self.buckets: list[BucketBackend] = []
        self.handler = Service(self.context, self.gossip, self.peers)
        self._signer = signer
        if signer is not None:
            signer.detect_duplicate_key(ledger.replica.records.iter_records(self.id))
            self._report_duplicate_key(signer)

    @property
    def has_duplicate_key(self) -> bool:
        """Whether another node was found to be signing with this node's key."""
        return self._signer is not None and self._signer.foreign_seq is not None

    async def run(self) -> None:
        """Sync with other nodes until canceled. Local disk errors propagate, but errors caused by peers do not."""
        async with asyncio.TaskGroup() as group:
            for backend in self.backends:
                group.create_task(backend.run())
            group.create_task(self.catch_up.run())
            group.create_task(self.context.recomputer.run())

    def add_bucket(self, bucket: BucketBackend) -> None:
        """Add a bucket backend. Call this before `bootstrap` and `run`."""
        self.backends.append(bucket)
        self.buckets.append(bucket)
        self.admission.buckets.append(bucket)

    async def publish(self, record: Record, blobs: dict[bytes, bytes]) -> None:
        """Store a record that this node signed, and the deltas in `blobs` (keyed by hash). Send the record to peers.

        Raises:
            BlobMissing: The record removes a delta that no reachable node still stores. Nothing is published.
        """
        await self.admission.publish(record, blobs)

    async def bootstrap(self, contacts: tuple[PeerAddress, ...]) -> int:
        """Introduce this node to the peers in `contacts`, and catch up with the peers and buckets that respond.

        A node without records downloads a snapshot first. Gossip is suspended meanwhile, because gossip would fetch the
        deltas that the snapshot already includes. If no snapshot is available, gossip fetches all deltas.

        Returns:
            The number of contacts and buckets that responded.
        """
        for address in contacts:
            self.peers.add(address)  # A contact that does not respond now is retried later.
        if len(self.ledger.replica.records):
            reachable = await self._greet(contacts[:MAX_GREETED])
        else:
            with self.admission.suspend(SNAPSHOT_TIMEOUT_S):
                reachable = await self._greet(contacts[:MAX_GREETED])
                await self.catch_up.load_first_snapshot(reachable, self.buckets)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CATCH_UP_TIMEOUT_S):
                for peer in filter(None, (self.peers.get(address.id) for address in reachable)):
                    await self.gossip.exchange(peer)
        return len(reachable) + sum([await bucket.sync() for bucket in self.buckets])

    async def _greet(self, contacts: tuple[PeerAddress, ...]) -> list[PeerAddress]:
        """Return the contacts that respond. Some are usually offline, so wait only briefly after the first reply."""
        tasks = {asyncio.ensure_future(self.gossip.greet(address)): address for address in contacts}
        pending, end_s = set(tasks), math.inf
        try:
            while pending and (remaining_s := end_s - self.clock.monotonic_s()) > 0:
                timeout_s = None if remaining_s == math.inf else remaining_s
                done, pending = await asyncio.wait(pending, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
                if end_s == math.inf and any(task.result() for task in done):
                    end_s = self.clock.monotonic_s() + GREET_GRACE_S
        finally:
            for task in pending:
                task.cancel()
        return [address for task, address in tasks.items() if task not in pending and task.result()]

    def _make_hello(self) -> Hello:
        address = to_peer_info(self.transport.address)
        return Hello(run_id=self.ledger.run_id, address=address, name=self.name, software=__version__)

    def _check_for_duplicate_key(self, records: Iterable[Record]) -> None:
        if self._signer is not None and self._signer.detect_duplicate_key(records):
            self._report_duplicate_key(self._signer)

    def _report_duplicate_key(self, signer: Signer) -> None:
        if signer.foreign_seq is not None:
            self.events.emit(DuplicateKeyDetected(seq=signer.foreign_seq, folder=str(signer.folder)))

    def _on_insert(self, records: list[Record]) -> None:
        replica = self.ledger.replica
        self.events.emit(
            AccumulatorUpdated(num_contributions=len(replica.records.visible), digest=replica.accumulator.digest.hex())
        )
        for backend in self.backends:
            backend.announce(records)
