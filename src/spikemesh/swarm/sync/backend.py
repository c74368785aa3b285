"""The interface between a node and its sync backends.

A backend exchanges records and manifests with other nodes. Large data, such as a delta, is transferred separately as a
blob.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from spikemesh.swarm.clock import Clock, Offload
from spikemesh.swarm.codec import Verdict
from spikemesh.swarm.crdt import Proof, Record, RecordSet
from spikemesh.swarm.events import EventBus
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.sync.admission import Admission
from spikemesh.swarm.sync.catch_up import CatchUp
from spikemesh.swarm.sync.downloader import Downloader, Source


class SyncBackend(Protocol):
    """A mechanism for exchanging records, decisions, manifests and blobs with other nodes."""

    async def run(self) -> None:
        """Sync until canceled. Let local disk errors propagate, but handle every error that another node causes."""

    def announce(self, records: Sequence[Record]) -> None:
        """Schedule newly inserted records to be sent to other nodes soon."""

    def announce_switch(self) -> None:
        """Schedule the decisions and the manifest to be sent soon, because this node has switched to new ones."""

    async def submit(self, record: Record) -> Verdict | None:
        """Submit a guest's update to a sealer, and return the verdict so far. None means unreachable."""

    def has_delivered(self, records: RecordSet) -> bool:
        """Return whether another node or a bucket is known to have these decisions, and at least this manifest."""


class Validator(Protocol):
    """Validates guests' updates on a sealer. See `swarm.roles.guest_validator.GuestValidator`."""

    num_refused: Counter[bytes]

    @property
    def is_active(self) -> bool: ...
    @property
    def num_queued(self) -> int: ...
    def submit(self, wire: bytes, source: Source) -> Verdict: ...
    async def wait_until_idle(self) -> None: ...
    async def run(self) -> None: ...


@dataclass(kw_only=True)
class NodeContext:
    """The parts of a node that a backend may use.

    Attributes:
        identity: The node's key pair.
        proof: Shows that the node holds an invite, if it does.
        ledger: The node's records and its accumulator.
        admission: Validates received records and adds them to the ledger.
        downloader: Downloads blobs from peers and buckets.
        catch_up: Adopts received manifests.
        offload: Runs blocking work outside the event loop.
        has_admin_key: Whether the node can sign decisions.
        validator: Set if the node can measure the loss of a public run.
        has_started: Set once the node has tried to catch up with its known peers and its buckets.
    """

    identity: Identity
    proof: Proof | None
    ledger: Ledger
    admission: Admission
    downloader: Downloader
    catch_up: CatchUp
    clock: Clock
    events: EventBus
    offload: Offload
    has_admin_key: bool = False
    validator: Validator | None = None
    has_started: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_member(self) -> bool:
        """Whether this node may publish updates."""
        return self.ledger.roster.is_member(self.identity.id, self.proof)

    @property
    def is_sealer(self) -> bool:
        return self.identity.id in self.ledger.roster.sealers
