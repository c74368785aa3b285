"""The interface between a node and its sync backends.

A backend exchanges *records* with other nodes. A record is a signed message that adds a weight update to the model or
removes earlier updates. The update itself is transferred separately, as a *blob* that is identified by its hash.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from spikemesh.codec import sign_attestation
from spikemesh.codec.messages import SignedAttestation
from spikemesh.crdt import Record
from spikemesh.node.admission import Admission
from spikemesh.node.clock import Clock, Offload
from spikemesh.node.events import EventBus
from spikemesh.node.identity import Identity
from spikemesh.node.ledger import Ledger
from spikemesh.node.recompute import Recomputer
from spikemesh.node.snapshot_server import SnapshotServer


class SyncBackend(Protocol):
    """A mechanism for exchanging records and blobs with other nodes."""

    async def run(self) -> None:
        """Sync until canceled. Let local disk errors propagate, but handle every error that another node causes."""

    def announce(self, records: Sequence[Record]) -> None:
        """Schedule newly inserted records to be sent to other nodes soon."""


@dataclass(frozen=True, kw_only=True)
class NodeContext:
    """The parts of a node that a backend may use.

    Attributes:
        identity: The node's key pair.
        ledger: The node's records, and its accumulator (the exact sum of all updates).
        admission: Validates received records and adds them to the ledger.
        snapshots: Serves copies of the ledger's state to joining nodes.
        recomputer: Rebuilds the accumulator when a peer has a different one for the same records.
        offload: Runs blocking work outside the event loop.
    """

    identity: Identity
    ledger: Ledger
    admission: Admission
    snapshots: SnapshotServer
    recomputer: Recomputer
    clock: Clock
    events: EventBus
    offload: Offload

    def attest(self, set_digest: bytes) -> SignedAttestation | None:
        """Return a signed statement of which accumulator this node computed for a given set of records.

        `set_digest` is the hash of that set. Return None unless this node recently held exactly those records.
        """
        accumulator_digest = self.ledger.lookup_digest(set_digest)
        if accumulator_digest is None:
            return None
        signature = sign_attestation(self.ledger.run_id, set_digest, accumulator_digest, self.identity.private_key)
        return SignedAttestation(self.identity.id, signature)
