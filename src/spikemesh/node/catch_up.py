"""Catch up with a run by downloading a snapshot instead of every individual weight update (*delta*).

A *snapshot* is a copy of a peer's records and its accumulator. A *record* is a signed contribution of a delta, or a
retraction of one. The *accumulator* is the exact sum of the deltas. A node needs a snapshot when it first joins. It
also needs a snapshot after a long absence, because its peers delete old deltas to save space.

This module decides when to download a snapshot and from which peer. `node.snapshot` does the download and validation.

An *offer* is a peer's description of its snapshot. An *attestation* is another node's signed statement of which
accumulator it has for the snapshot's records. The *founder* is the node that created the run. A snapshot is *trusted*
if the founder attests to it, or if the attesting nodes signed most of the contributions that this node knows. A node
that knows no contributions trusts every snapshot that no attestation contradicts. `is_trusted` implements this rule.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

from spikemesh.codec import Snapshot as Offer
from spikemesh.errors import AccumulatorFull, BlobMissing, InvalidData, PeerUnreachable
from spikemesh.node.backends.base import NodeContext
from spikemesh.node.backends.bucket import BucketBackend
from spikemesh.node.events import DownloadingSnapshot, Failure, FellBehind, ImportantFailure
from spikemesh.node.peers import PeerTable
from spikemesh.node.snapshot import (
    MAX_ATTESTERS,
    MAX_SOURCES,
    SnapshotDownload,
    Votes,
    collect_votes,
    fetch_snapshot,
    find_sources,
    get_pending_snapshot,
    is_trusted,
    request_offer,
)
from spikemesh.transport import PeerAddress, Transport

SNAPSHOT_TRIES = 5
"""Maximum number of offers to request from one peer. If nobody attests to an offer, a newer offer may fare better."""
SNAPSHOT_SOURCES = 3
"""Number of peers that a new node asks for a snapshot, in turn. If it gets no snapshot, it downloads every delta."""

CATCH_UP_PAUSE_S = 5.0
MAX_CATCH_UP_PAUSE_S = 320.0
"""Upper limit of the pause between two snapshot downloads.

The pause starts at `CATCH_UP_PAUSE_S` and doubles after each download. It is reset once no snapshot has been needed for
`MAX_CATCH_UP_PAUSE_S`. Without the pause, a malicious peer could trigger constant snapshot downloads by sending records
and withholding their deltas.
"""

MIN_SNAPSHOT_RECORD_BYTES = 2048
"""A new node skips a snapshot whose records take fewer bytes than this (about eight records).

Downloading so few deltas is cheaper than downloading the snapshot. A snapshot takes 8 bytes per model parameter, while
a typical compressed delta takes about 0.23 bytes per parameter.
"""


UNTRUSTED_MESSAGE = (
    "the snapshot is not trusted: neither the run's founder nor the authors of most contributions attest to it. "
    "If this node was offline for a long time, join again in an empty folder with a ticket from someone you trust."
)

CONFLICT_MESSAGE = (
    "two peers report different merged weights for the same records, so the snapshot is not used. This node will "
    "instead download, one by one, the contributions that are still available."
)


class CatchUp:
    """Downloads and merges a trusted snapshot, at startup and whenever the node falls behind."""

    def __init__(self, context: NodeContext, transport: Transport, peers: PeerTable) -> None:
        self._context, self._transport, self._peers = context, transport, peers
        self._own_id = context.identity.id
        self._peers_ahead: dict[bytes, PeerAddress] = {}
        self._is_behind = asyncio.Event()
        self.num_attestations = 0
        self.started_from_snapshot = False

    async def load_first_snapshot(self, contacts: Sequence[PeerAddress], buckets: Sequence[BucketBackend]) -> None:
        """Load a new node's first snapshot. Try the peers in `contacts`, then shared storage, until one succeeds."""
        for address in contacts[:SNAPSHOT_SOURCES]:
            try:
                return await self._adopt(address)
            except (PeerUnreachable, InvalidData, BlobMissing, AccumulatorFull) as error:
                self._context.events.emit(
                    Failure(peer=address.id.hex(), summary="snapshot download failed", reason=str(error))
                )
        for bucket in buckets:
            if await bucket.adopt_snapshot():
                self.started_from_snapshot, self.num_attestations = True, bucket.num_attestations
                return

    def report_behind(self, peer: PeerAddress) -> None:
        """Schedule a snapshot download, because `peer` has contributions whose deltas are unavailable."""
        self._peers_ahead[peer.id] = peer
        self._is_behind.set()

    async def run(self) -> None:
        """Download a snapshot whenever `report_behind` has been called. Run until canceled."""
        pause_s, clock = CATCH_UP_PAUSE_S, self._context.clock
        while True:
            start_s = clock.monotonic_s()
            await self._is_behind.wait()
            if clock.monotonic_s() - start_s > MAX_CATCH_UP_PAUSE_S:
                pause_s = CATCH_UP_PAUSE_S
            self._is_behind.clear()
            peer = self._rank_by_trust(self._peers_ahead.values())[0]
            self._peers_ahead = {}  # If we are still behind afterwards, syncing calls `report_behind` again.
            self._context.events.emit(FellBehind(peer=peer.id.hex()))
            try:
                await self._adopt(peer)
            except (PeerUnreachable, InvalidData, BlobMissing, AccumulatorFull) as error:
                summary = f"could not use the snapshot from {peer.id.hex()[:10]}"
                self._context.events.emit(ImportantFailure(peer=peer.id.hex(), summary=summary, reason=str(error)))
            await clock.sleep(pause_s)
            pause_s = min(2 * pause_s, MAX_CATCH_UP_PAUSE_S)

    async def _adopt(self, peer: PeerAddress) -> None:
        """Download the peer's snapshot and merge it into this node, if the snapshot is trusted."""
        ledger, offload = self._context.ledger, self._context.offload
        others = self._rank_by_trust(address for address in self._peers.addresses() if address.id != peer.id)
        if not is_trusted(ledger, self._own_id, Votes(frozenset(p.id for p in (peer, *others[:MAX_ATTESTERS])))):
            raise InvalidData(UNTRUSTED_MESSAGE)  # It would not be trusted even if all of these peers attested to it.
        chosen = await self._choose_offer(peer, others)
        if chosen is None:
            return
        offer, others, self.num_attestations = chosen
        num_bytes = offer.records_bytes + 8 * ledger.num_coordinates
        self._context.events.emit(
            DownloadingSnapshot(peer=peer.id.hex(), num_bytes=num_bytes, num_attestations=self.num_attestations)
        )
        mirrors = await find_sources(self._transport, others[: MAX_SOURCES - 1], ledger, offer)
        download = SnapshotDownload(ledger, self._transport, offload, offer, (peer, *mirrors))
        await download.start()
        await self._context.admission.adopt(await fetch_snapshot(download.fetch, ledger, offer))
        await download.finish()
        self.started_from_snapshot = True

    async def _choose_offer(
        self, peer: PeerAddress, others: tuple[PeerAddress, ...]
    ) -> tuple[Offer, tuple[PeerAddress, ...], int] | None:
        """Request a snapshot offer from `peer` and collect attestations for it from `others`.

        A node that knows no contributions yet prefers an offer that at least one of `others` attests to. It requests up
        to `SNAPSHOT_TRIES` offers. If none of them gets an attestation, it accepts the last offer anyway.

        Returns:
            The offer, those of `others` that responded, and the number of attestations. None if the snapshot has so few
            records that downloading their deltas is cheaper.

        Raises:
            InvalidData: The offer is not trusted.
        """
        ledger, has_history = self._context.ledger, len(self._context.ledger.replica.records.visible) > 0
        pending_digest = await self._context.offload(get_pending_snapshot, ledger.store)
        for attempt in range(SNAPSHOT_TRIES):
            offer = await request_offer(self._transport, peer, ledger, pending_digest)
            if offer.records_bytes < MIN_SNAPSHOT_RECORD_BYTES and not len(ledger.replica.records):
                return None
            attesters = others[:MAX_ATTESTERS]
            votes, others = await collect_votes(self._transport, attesters, ledger, offer)
            trusted = is_trusted(ledger, self._own_id, Votes(votes.agreeing | {peer.id}, votes.contradicting))
            if not trusted and not has_history:
                raise InvalidData(CONFLICT_MESSAGE)
            if trusted and has_history:
                break
            if len(others) < len(attesters):
                continue  # The offer may have expired while we waited for unresponsive peers.
            if votes.agreeing or not others:
                break
            await self._context.clock.sleep(0.2 * 2**attempt)
        if not trusted:
            raise InvalidData(UNTRUSTED_MESSAGE)
        return offer, others, len(votes.agreeing)

    def _rank_by_trust(self, addresses: Iterable[PeerAddress]) -> tuple[PeerAddress, ...]:
        """Sort peers with the founder first, then by how many contributions they have in the model, descending."""
        founder, num_visible = self._context.ledger.genesis.founder, self._context.ledger.replica.records.num_visible
        return tuple(sorted(addresses, key=lambda peer: (peer.id != founder, -num_visible.get(peer.id, 0))))
