"""The interface between a node and its sync backends, which exchange the run's data with other nodes.

There are two backends: `GossipBackend` talks to peers, and `BucketBackend` polls shared storage. The node calls a
backend through `SyncBackend`, and the backend calls the node through `NodeContext`. To add one, append it to
`Node.backends` before the node runs. docs/how-to/extend.md has a complete example.

A backend sends the signed bytes (`.wire`) of three things in `context.ledger.records`: the decisions
(`.roster.signed`), the manifest (`.manifest.signed`) and the records of the tail (`.tail`). These refer by hash to
blobs, such as deltas, which the backend reads with `context.ledger.sums.read_blob` and must also make available.

A backend limits the size of what it reads, but validates nothing. It passes the received bytes on in this order,
because each kind is judged by the ones before it:

1. Decisions go to `context.admission.admit_decisions(wires)`, which raises `InvalidData` for a bad one.
2. A manifest goes to `context.catch_up.verify(wire)`, which raises likewise, and the result to
   `context.catch_up.adopt(signed, [source])`.
3. Records go to `context.admission.admit(wires, source)`, which drops bad ones.

The node downloads the blobs from `source`. That is a peer's address, or any object with an async method
`fetch_blob(digest, num_bytes)` that returns the blob or raises `TransportError`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from spikemesh.swarm.clock import Clock, Offload
from spikemesh.swarm.crdt import Proof, Record, RecordSet
from spikemesh.swarm.events import EventBus
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.sync.admission import Admission
from spikemesh.swarm.sync.catch_up import CatchUp
from spikemesh.swarm.sync.downloader import Downloader


class SyncBackend(Protocol):
    """What a node calls on each of its backends, always in the event loop. No method may block that loop."""

    async def run(self) -> None:
        """Sync until canceled. Let local disk errors propagate, but handle every error that another node causes."""

    def announce(self, records: Sequence[Record]) -> None:
        """Note that these own or received records have joined the tail. A backend that polls may ignore this."""

    def announce_switch(self) -> None:
        """Note that the node has switched to new decisions or a new manifest. A backend that polls may ignore this."""

    def has_delivered(self, records: RecordSet) -> bool:
        """Return whether a member or a bucket is known to have the decisions of `records`, and its manifest.

        A manifest that outranks it counts too, and the tail does not matter. An admin's command asks this to learn
        whether its decision has left this machine.
        """


@dataclass(kw_only=True)
class NodeContext:
    """The parts of a node that its backends and its roles, such as the sealer, may use.

    Attributes:
        identity: The node's key pair.
        proof: The node's public key, signed with its invite. None if it has no invite.
        ledger: The node's copy of the run. Change it only through `admission`, which holds the lock.
        admission: Validates received records and adds them to the ledger.
        downloader: Downloads blobs from peers and buckets.
        catch_up: Adopts received manifests.
        events: Takes the notices for the node's user.
        offload: `await offload(work, *args)` runs blocking work outside the event loop.
        has_admin_key: Whether the node can sign decisions.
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
    has_started: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_member(self) -> bool:
        """Whether this node may publish updates."""
        return self.ledger.roster.is_member(self.identity.id, self.proof)

    @property
    def is_sealer(self) -> bool:
        return self.identity.id in self.ledger.roster.sealers
