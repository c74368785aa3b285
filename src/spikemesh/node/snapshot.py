"""Download and validate a snapshot, which lets a node catch up without downloading every weight update (*delta*).

A *snapshot* is a copy of a peer's state (its *replica*). It consists of the peer's *records*, which are the signed
contributions and retractions of deltas, and its *accumulator*, which is the exact sum of the deltas. It is downloaded
in *pieces*: one with all records, and one for each fixed-size slice (*chunk*) of the accumulator. An *offer* is the
`Snapshot` message that lists the hashes of these pieces.

Without the deltas, a node cannot verify that the accumulator is their sum. It therefore first asks other peers for
*attestations*. An attestation is a peer's signed statement of which accumulator it has for the snapshot's records. The
node then downloads the pieces from several peers that make the same offer, and verifies the signature of every record.
Finally, the node *adopts* the snapshot by merging the snapshot into its own state.

These checks catch faulty peers, but not a determined attacker. Anyone who can join the run can create many keys, and
use them to attest to a forged accumulator. See SECURITY.md.

Each piece is written to disk when it arrives, so an interrupted download can resume.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from spikemesh.codec import Attestations, GetAttestations, GetSnapshot, Snapshot, decode_record, verify_attestation
from spikemesh.codec.records import unpack_records
from spikemesh.coordinates import compute_chunk_sizes
from spikemesh.crdt import Accumulator, RecordSet, Replica
from spikemesh.errors import InvalidData, PeerUnreachable
from spikemesh.node.clock import Offload
from spikemesh.node.ledger import Ledger
from spikemesh.node.rpc import REQUEST_TIMEOUT_S, call_peer
from spikemesh.node.storage import NodeStorage
from spikemesh.node.transfer import DiskPartCache, fetch_blob
from spikemesh.transport import PeerAddress, Transport

MAX_SNAPSHOT_RECORDS_BYTES = 1 << 30
MAX_ATTESTERS = 8
"""Maximum number of peers to ask for an attestation."""
MAX_CONCURRENT_PIECES = 8
MAX_SOURCES = 4
"""Maximum number of peers to download one snapshot from."""
PENDING_SNAPSHOT_KEY = "snapshot"
"""Database key that marks a download in progress. Its value is the digest (hash) of the snapshot's records."""

Fetch = Callable[[bytes, int], Awaitable[bytes]]
"""`await fetch(digest, num_bytes)` returns the piece with that hash and length."""
ATTESTATION_TIMEOUT_S = 3.0
"""Timeout for requesting an attestation.

It is short because some peers, such as those behind NAT, cannot be reached, and waiting for them delays training.
"""


async def request_offer(
    transport: Transport,
    peer: PeerAddress,
    ledger: Ledger,
    set_digest: bytes | None = None,
    timeout_s: float = REQUEST_TIMEOUT_S,
) -> Snapshot:
    """Request an offer from `peer` and validate it.

    `set_digest` asks for the snapshot whose records have that digest. A peer that no longer has that snapshot offers
    its newest snapshot instead.
    """
    request = GetSnapshot(run_id=ledger.run_id, preferred_set_digest=set_digest)
    offer = await call_peer(transport, peer, request, Snapshot, timeout_s)
    check_offer(offer, ledger, f"peer {peer}")
    return offer


def check_offer(offer: Snapshot, ledger: Ledger, source: str) -> None:
    """Raise `InvalidData` unless the offer's sizes are valid for this run. `source` names the offer's sender."""
    if len(offer.chunk_hashes) != len(_get_chunk_sizes(ledger)) or offer.records_bytes > MAX_SNAPSHOT_RECORDS_BYTES:
        raise InvalidData(
            f"{source} offered a snapshot with {len(offer.chunk_hashes)} chunks and {offer.records_bytes} bytes of "
            f"records, but this run has {len(_get_chunk_sizes(ledger))} chunks and the limit for records is "
            f"{MAX_SNAPSHOT_RECORDS_BYTES} bytes"
        )


async def fetch_snapshot(fetch: Fetch, ledger: Ledger, offer: Snapshot) -> Replica:
    """Download the offered replica, and verify its signatures and digests.

    This does not prove that the accumulator is the sum of the records' deltas. For that, the caller must check
    attestations.
    """
    sizes = (offer.records_bytes, *(8 * size for size in _get_chunk_sizes(ledger)))
    packed, *chunks = await _fetch_all(fetch, list(zip((offer.records_hash, *offer.chunk_hashes), sizes, strict=True)))
    records = RecordSet(ledger.replica.records.retractors).insert(
        decode_record(wire, run_id=ledger.run_id) for wire in unpack_records(packed)
    )
    replica = Replica(records, Accumulator.from_bytes(ledger.num_coordinates, chunks))
    if (replica.records.digest, replica.accumulator.digest) != (offer.set_digest, offer.accumulator_digest):
        raise InvalidData("the downloaded snapshot does not match the digests in its offer")
    return replica


async def _fetch_all(fetch: Fetch, pieces: list[tuple[bytes, int]]) -> list[bytes]:
    """Download the (hash, length) pieces, a few at a time. The first failure cancels the rest."""
    slots = asyncio.Semaphore(MAX_CONCURRENT_PIECES)

    async def fetch_one(digest: bytes, num_bytes: int) -> bytes:
        async with slots:
            return await fetch(digest, num_bytes)

    tasks = [asyncio.create_task(fetch_one(*piece)) for piece in pieces]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()


def get_pending_snapshot(store: NodeStorage) -> bytes | None:
    """Return the record set digest of an interrupted snapshot download, or None."""
    return store.get_value(PENDING_SNAPSHOT_KEY) or None


class SnapshotDownload:
    """A resumable download of one snapshot's pieces, which are cached on disk.

    All `sources` offer the same snapshot. They take turns at being asked first for a piece. If that source fails to
    deliver the piece, the other sources are asked.
    """

    def __init__(
        self, ledger: Ledger, transport: Transport, offload: Offload, offer: Snapshot, sources: Sequence[PeerAddress]
    ) -> None:
        self._store, self._transport, self._offload = ledger.store, transport, offload
        num_bytes = offer.records_bytes + sum(8 * size for size in _get_chunk_sizes(ledger))
        self._cache = DiskPartCache(ledger.store.pieces, offload, num_bytes)
        self._offer, self._sources = offer, sources
        self._num_fetched = 0

    async def start(self) -> None:
        """Delete the cached pieces of other snapshots, and mark this one as pending."""
        await self._cache.keep_only({self._offer.records_hash, *self._offer.chunk_hashes})
        await self._offload(self._store.set_value, PENDING_SNAPSHOT_KEY, self._offer.set_digest)

    async def fetch(self, digest: bytes, num_bytes: int) -> bytes:
        data = await self._cache.get(digest)
        if data is None:
            first = self._num_fetched % len(self._sources)
            self._num_fetched += 1
            sources = [*self._sources[first:], *self._sources[:first]]
            data = await fetch_blob(self._transport, sources, digest, num_bytes)
            await self._cache.add(digest, data)
        return data

    async def finish(self) -> None:
        """Clear the cache and the pending mark, after the snapshot has been adopted."""
        await self._offload(self._store.set_value, PENDING_SNAPSHOT_KEY, b"")
        await self._cache.keep_only()


async def find_sources(
    transport: Transport, peers: Sequence[PeerAddress], ledger: Ledger, offer: Snapshot
) -> tuple[PeerAddress, ...]:
    """Return those of `peers` that offer the same snapshot as `offer`."""

    async def has_offer(peer: PeerAddress) -> bool:
        try:
            return await request_offer(transport, peer, ledger, offer.set_digest, ATTESTATION_TIMEOUT_S) == offer
        except (PeerUnreachable, InvalidData):
            return False

    answers = await asyncio.gather(*map(has_offer, peers))
    return tuple(peer for peer, has_same_offer in zip(peers, answers, strict=True) if has_same_offer)


@dataclass(frozen=True)
class Votes:
    """The ids of the nodes that attest to the offered accumulator, and of those that attest to a different one."""

    agreeing: frozenset[bytes] = frozenset()
    contradicting: frozenset[bytes] = frozenset()


def is_trusted(ledger: Ledger, own_id: bytes, votes: Votes) -> bool:
    """Decide whether `votes` justify adopting an accumulator that cannot be checked against its deltas.

    An agreeing vote from the *founder* (the run's creator) is always sufficient. Without the founder, each node's vote
    is weighted by the number of its contributions in this node's model. The agreeing nodes must hold more than half of
    the total weight, not counting this node's own weight. Both of these tests ignore contradicting votes.

    A new node has no contributions in its model, so it cannot weight the votes, and it has no state to lose. Unless the
    founder agrees, a new node trusts an offer only if no vote contradicts the offer. It needs no agreeing votes.

    This rule does not stop an attacker, who can gain the majority by publishing many near-zero updates. See
    docs/design/threat-model.md.
    """
    num_visible, attesters = ledger.replica.records.num_visible, votes.agreeing - {own_id}
    num_total = sum(num_visible.values()) - num_visible.get(own_id, 0)
    num_attested = sum(num_visible.get(author, 0) for author in attesters)
    if ledger.genesis.founder in attesters:
        return True
    return 2 * num_attested > num_total if num_visible else not votes.contradicting


async def collect_votes(
    transport: Transport, peers: tuple[PeerAddress, ...], ledger: Ledger, offer: Snapshot
) -> tuple[Votes, tuple[PeerAddress, ...]]:
    """Ask `peers` for attestations of the offer's record set. Return the votes and the peers that replied."""

    async def ask_one(peer: PeerAddress) -> Attestations | None:
        try:
            request = GetAttestations(set_digest=offer.set_digest)
            return await call_peer(transport, peer, request, Attestations, ATTESTATION_TIMEOUT_S)
        except (PeerUnreachable, InvalidData):
            return None

    attesters = peers[:MAX_ATTESTERS]
    replies = await asyncio.gather(*map(ask_one, attesters))
    digests = {
        peer: _read_own_attestation(peer, reply, ledger, offer)
        for peer, reply in zip(attesters, replies, strict=True)
        if reply is not None
    }
    agreeing = frozenset(peer.id for peer, digest in digests.items() if digest == offer.accumulator_digest)
    abstaining = frozenset(peer.id for peer, accumulator_digest in digests.items() if accumulator_digest is None)
    return Votes(agreeing, frozenset(peer.id for peer in digests) - agreeing - abstaining), tuple(digests)


def _read_own_attestation(peer: PeerAddress, reply: Attestations, ledger: Ledger, offer: Snapshot) -> bytes | None:
    """Return the accumulator digest that `peer` itself attests to in `reply`, or None if there is none."""
    for attestation in reply.attestations:
        if attestation.author == peer.id:
            with contextlib.suppress(InvalidData):
                return verify_attestation(
                    attestation.data, run_id=ledger.run_id, set_digest=offer.set_digest, author=peer.id
                )
    return None


def _get_chunk_sizes(ledger: Ledger) -> list[int]:
    """Return the number of parameters in each chunk of the accumulator."""
    sizes: list[int] = compute_chunk_sizes(ledger.num_coordinates).tolist()
    return sizes
