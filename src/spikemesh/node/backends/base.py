"""The interface between a node and its sync backends."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from spikemesh.codec import SignedAttestation, sign_attestation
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
        """Sync until canceled. Local disk errors propagate, but errors caused by other nodes must not."""

    def announce(self, records: Sequence[Record]) -> None:
        """Schedule newly inserted records to be sent to other nodes soon."""


@dataclass(frozen=True, kw_only=True)
class NodeContext:
    """The parts of a node that a backend may use."""

    identity: Identity
    ledger: Ledger
    admission: Admission
    snapshots: SnapshotServer
    recomputer: Recomputer
    clock: Clock
    events: EventBus
    offload: Offload

    def attest(self, set_digest: bytes) -> SignedAttestation | None:
        """Sign a statement that the record set `set_digest` produced a certain accumulator digest on this node.

        Return None if this node did not hold that record set recently.
        """
        accumulator_digest = self.ledger.lookup_digest(set_digest)
        if accumulator_digest is None:
            return None
        signature = sign_attestation(self.ledger.run_id, set_digest, accumulator_digest, self.identity.private_key)
        return SignedAttestation(self.identity.id, signature)
