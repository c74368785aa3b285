"""Serve snapshots to joining nodes, so that they need not download every weight update.

A *snapshot* is a copy of this node's state (its *replica*). It consists of the signed records of all updates, and of
the exact sum of the updates (the *accumulator*), which is stored in fixed-size *chunks*. An *offer* is a snapshot that
this node keeps unchanged in memory, so that a peer can download it piece by piece while the run continues.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass

from blake3 import blake3

from spikemesh.codec import Snapshot
from spikemesh.codec.records import pack_records
from spikemesh.crdt import Chunk, Replica
from spikemesh.node.clock import Clock
from spikemesh.node.ledger import Ledger

MAX_OFFERS = 2
IN_USE_S = 30.0
"""An offer is in use for this long after its last request, and is not evicted meanwhile.

At most `MAX_OFFERS` offers are kept. If all are in use, a joining node gets the newest of them instead of a fresh one.
Without this rule, each joining node could evict the snapshot that an earlier node is still downloading.
"""
MAX_OFFER_AGE_S = 1800.0
"""Age after which an offer can be evicted even while in use, so that a peer cannot keep it alive forever."""


@dataclass
class _Offer:
    """The data of one snapshot.

    The offer shares its chunks with the node's accumulator. A chunk takes extra memory only once the accumulator has
    replaced that chunk with a newer version.
    """

    message: Snapshot
    records: bytes
    chunks: dict[bytes, Chunk]
    created_s: float
    last_used_s: float

    def is_in_use(self, now_s: float) -> bool:
        return now_s - self.last_used_s < IN_USE_S and now_s - self.created_s < MAX_OFFER_AGE_S


class SnapshotServer:
    """Holds the most recent snapshot offers while peers download them."""

    def __init__(self, ledger: Ledger, clock: Clock) -> None:
        self._ledger, self._clock = ledger, clock
        self._offers: OrderedDict[bytes, _Offer] = OrderedDict()

    def offer(self, set_digest: bytes | None = None) -> Snapshot:
        """Return the offer whose records have the digest `set_digest`. If there is none, offer the current state.

        If a new offer is needed but all `MAX_OFFERS` existing offers are in use, return the newest of those instead.
        """
        now_s = self._clock.monotonic_s()
        offer = self._offers.get(set_digest or b"") or self._get_newest(now_s)
        offer.last_used_s = now_s
        return offer.message

    def clear(self) -> None:
        """Drop all offers, even those in use. This is called when the accumulator turns out to be wrong."""
        self._offers.clear()

    def get_piece(self, digest: bytes) -> bytes | None:
        """Return the piece (packed records or a chunk) with this hash, or None if no offer has it."""
        for offer in self._offers.values():
            if digest == offer.message.records_hash or digest in offer.chunks:
                offer.last_used_s = self._clock.monotonic_s()
                return offer.chunks[digest].to_bytes() if digest in offer.chunks else offer.records
        return None

    def _get_newest(self, now_s: float) -> _Offer:
        replica = self._ledger.replica
        key = replica.records.digest
        if key in self._offers:
            return self._offers[key]
        if len(self._offers) == MAX_OFFERS:
            idle = next((digest for digest, offer in self._offers.items() if not offer.is_in_use(now_s)), None)
            if idle is None:
                return self._offers[next(reversed(self._offers))]
            del self._offers[idle]
        self._offers[key] = _make_offer(replica, now_s)
        return self._offers[key]


def _make_offer(replica: Replica, now_s: float) -> _Offer:
    packed_records = pack_records(record.wire for record in replica.records)
    message = Snapshot(
        set_digest=replica.records.digest,
        accumulator_digest=replica.accumulator.digest,
        records_hash=blake3(packed_records).digest(),
        records_bytes=len(packed_records),
        chunk_hashes=tuple(chunk.digest for chunk in replica.accumulator.chunks),
    )
    chunks = {chunk.digest: chunk for chunk in replica.accumulator.chunks}
    return _Offer(message, packed_records, chunks, created_s=now_s, last_used_s=now_s)
