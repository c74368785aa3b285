"""A node: one replica, kept equal with others. It trains nothing; `Volunteer` does, on top of it.

It is handed everything that touches the world: ledger (disk), transport (network), clock and rng. It is the list of its
ways to others, with what they share: `admission` lets records in, `service` answers peers, `newcomer` catches up,
`recount` settles doubts about the sum.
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
from spikemesh.node.backends.base import Context, Way
from spikemesh.node.backends.bucket import BucketGossip
from spikemesh.node.backends.gossip import Gossip, GossipConfig
from spikemesh.node.catch_up import Newcomer
from spikemesh.node.clock import Clock, Offload, in_thread
from spikemesh.node.events import Events, Folded, SignedElsewhere, Waiting
from spikemesh.node.identity import Identity
from spikemesh.node.ledger import Ledger
from spikemesh.node.peers import PeerTable, info_of
from spikemesh.node.recompute import Recount
from spikemesh.node.service import Service
from spikemesh.node.signer import Signer
from spikemesh.node.snapshot_server import SnapshotDesk
from spikemesh.transport import PeerAddress, Transport

MAX_GREETED = 16
"""Contacts greeted at once on the way in; the others are met by gossip."""

GREET_S = 0.5

SNAPSHOT_FIRST_S = 600.0
"""So long a newcomer lets gossip wait for its snapshot. A source that sends too slowly must not keep others away."""

CATCH_UP_S = 30.0
"""So long a newcomer waits for what happened before it trains; gossip brings the rest meanwhile."""


class Node:
    def __init__(
        self,
        *,
        identity: Identity,
        ledger: Ledger,
        transport: Transport,
        clock: Clock,
        rng: random.Random,
        name: str = "",
        events: Events | None = None,
        gossip: GossipConfig | None = None,
        offload: Offload = in_thread,
        signer: Signer | None = None,
    ) -> None:
        """With a `signer`, the node finds out whether its key is in use elsewhere, and says so."""
        self.ledger, self.transport, self.clock, self.offload = ledger, transport, clock, offload
        self.id, self.name = transport.address.id, name
        self.events = events or Events(clock)
        for why in ledger.left_out:
            self.events.tell(Waiting(why=why))
        self.peers = PeerTable(self.id, clock, rng, self.events, ledger.counts)
        self.admission = Admission(
            ledger=ledger,
            transport=transport,
            peers=self.peers,
            offload=offload,
            events=self.events,
            changed=self._changed,
            behind=lambda peer: self.newcomer.fall_behind(peer),
            seen=self._look_for_copies,
        )
        snapshots = SnapshotDesk(ledger, clock)
        self.context = Context(
            identity=identity,
            ledger=ledger,
            admission=self.admission,
            snapshots=snapshots,
            recount=Recount(ledger, self.admission, snapshots, self.events, clock),
            clock=clock,
            events=self.events,
            offload=offload,
        )
        self.newcomer = Newcomer(self.context, transport, self.peers)
        self.gossip = Gossip(
            context=self.context,
            config=gossip or GossipConfig(),
            hello=self._hello,
            peers=self.peers,
            transport=transport,
            rng=rng,
        )
        self.ways: list[Way] = [self.gossip]
        """What is in here when the node starts to run is run with it."""
        self.buckets: list[BucketGossip] = []
        self.serve = Service(self.context, self.gossip, self.peers)
        self._signer = signer
        if signer is not None:
            signer.meet(ledger.replica.records.of(self.id))
            self._tell_of_copies(signer)

    @property
    def signs_elsewhere(self) -> bool:
        """Whether this node's key turned out to be in use in another place too."""
        return self._signer is not None and self._signer.strange is not None

    async def run(self) -> None:
        """Exchange with others until cancelled. Raises what the disk raises; a peer's faults never end it."""
        async with asyncio.TaskGroup() as group:
            for way in self.ways:
                group.create_task(way.run())
            group.create_task(self.newcomer.catch_up_forever())
            group.create_task(self.context.recount.run())

    def add_bucket(self, bucket: BucketGossip) -> None:
        """Exchange with a bucket too, from `enter` and `run` on: what comes by one way leaves by the other."""
        self.ways.append(bucket)
        self.buckets.append(bucket)
        self.admission.buckets.append(bucket)

    async def publish(self, record: Record, blobs: dict[bytes, bytes]) -> None:
        """Make an own record part of the run: durable here first, then told to others.

        A retraction needs the bytes of what it takes back; old ones may be kept by nobody any more.
        Then `BlobMissing`, and nothing was published.
        """
        await self.admission.publish(record, blobs)

    async def enter(self, contacts: tuple[PeerAddress, ...]) -> int:
        """Greet `contacts`, look into the buckets, catch up with whoever answers; returns how many did.

        A node without any history takes a snapshot first. What gossip brings meanwhile waits: the snapshot most likely
        holds it, and a delta at a time it would cost more. If nobody delivers one, gossip brings the history.
        """
        for address in contacts:
            self.peers.learn(address)  # who does not answer now is tried again later
        if len(self.ledger.replica.records):
            answered = await self._greet(contacts[:MAX_GREETED])
        else:
            with self.admission.closed(SNAPSHOT_FIRST_S):
                answered = await self._greet(contacts[:MAX_GREETED])
                await self.newcomer.start(answered, self.buckets)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CATCH_UP_S):
                for peer in filter(None, (self.peers.get(address.id) for address in answered)):
                    await self.gossip.exchange(peer)
        return len(answered) + sum([await bucket.look() for bucket in self.buckets])

    async def _greet(self, contacts: tuple[PeerAddress, ...]) -> list[PeerAddress]:
        """Who of them answers. Some are always gone, so once one has, the others have `GREET_S` more."""
        tasks = {asyncio.ensure_future(self.gossip.greet(address)): address for address in contacts}
        pending, end_s = set(tasks), math.inf
        try:
            while pending and (left_s := end_s - self.clock.monotonic_s()) > 0:
                timeout_s = None if left_s == math.inf else left_s
                done, pending = await asyncio.wait(pending, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
                if end_s == math.inf and any(task.result() for task in done):
                    end_s = self.clock.monotonic_s() + GREET_S
        finally:
            for task in pending:
                task.cancel()
        return [address for task, address in tasks.items() if task not in pending and task.result()]

    def _hello(self) -> Hello:
        address = info_of(self.transport.address)
        return Hello(run_id=self.ledger.run_id, address=address, name=self.name, software=__version__)

    def _look_for_copies(self, records: Iterable[Record]) -> None:
        if self._signer is not None and self._signer.meet(records):
            self._tell_of_copies(self._signer)

    def _tell_of_copies(self, signer: Signer) -> None:
        if signer.strange is not None:
            self.events.tell(SignedElsewhere(number=signer.strange, folder=str(signer.folder)))

    def _changed(self, records: list[Record]) -> None:
        replica = self.ledger.replica
        self.events.tell(Folded(num_contributions=len(replica.records.visible), digest=replica.sum.digest.hex()))
        for way in self.ways:
            way.announce(records)
