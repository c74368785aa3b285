"""What a node wants of a way to others, and what it hands to one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from spikemesh.codec import SignedVouch, sign_vouch
from spikemesh.crdt import Record
from spikemesh.node.admission import Admission
from spikemesh.node.clock import Clock, Offload
from spikemesh.node.events import Events
from spikemesh.node.identity import Identity
from spikemesh.node.ledger import Ledger
from spikemesh.node.recompute import Recount
from spikemesh.node.snapshot_server import SnapshotDesk


class Way(Protocol):
    """How records and blobs get to others and from them."""

    async def run(self) -> None:
        """Exchange until cancelled. Raises what the own disk raises; the faults of others never end it."""
        ...

    def announce(self, records: Sequence[Record]) -> None:
        """These are new here: others should hear of them soon."""
        ...


@dataclass(frozen=True, kw_only=True)
class Context:
    """What a way may use of its node."""

    identity: Identity
    ledger: Ledger
    admission: Admission
    snapshots: SnapshotDesk
    recount: Recount
    clock: Clock
    events: Events
    offload: Offload

    def vouch(self, set_digest: bytes) -> SignedVouch | None:
        """This node's word for the sum that belongs to a set of records, if it passed through that set lately."""
        sum_digest = self.ledger.vouch(set_digest)
        if sum_digest is None:
            return None
        word = sign_vouch(self.ledger.run_id, set_digest, sum_digest, self.identity.private_key)
        return SignedVouch(self.identity.id, word)
