"""Remember a node's last few states, so that it can compare itself with a peer that is a little behind.

Peers report two hashes of their `Replica`: the *set digest* of its records, and the digest of the model that follows
from them. Equal records must give equal models, but during training two nodes rarely have equal records at the same
moment. The ledger therefore adds each new state here. Gossip looks up a peer's set digest to detect a differing model,
and the node's statistics do so to tell how far behind the peer is.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from spikemesh.swarm.crdt import Replica

MAX_STATES = 256


class _State(NamedTuple):
    digest: bytes
    num_records: int


class RecentReplicas:
    """The last `MAX_STATES` states of a replica, by the digest of its record set."""

    def __init__(self) -> None:
        self._states: OrderedDict[bytes, _State] = OrderedDict()

    def add(self, replica: Replica) -> None:
        self._states[replica.records.digest] = _State(replica.digest, len(replica.records))
        while len(self._states) > MAX_STATES:
            self._states.popitem(last=False)

    def lookup_digest(self, set_digest: bytes) -> bytes | None:
        """Return the model's digest when the record set had `set_digest`, or None unless that was recently."""
        state = self._states.get(set_digest)
        return None if state is None else state.digest

    def count_gained(self, set_digest: bytes, num_records: int) -> int | None:
        """Return how many records the set has gained since it had `set_digest`, or None unless that was recently.

        Args:
            num_records: The number of records that the set has now.
        """
        state = self._states.get(set_digest)
        return None if state is None else max(0, num_records - state.num_records)
