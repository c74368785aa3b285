"""How a node takes over the run as it stands, instead of its history: at its start, and after a long absence."""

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
SNAPSHOT_SOURCES = 3
"""Contacts that are asked for a snapshot, one after the other; what none of these delivers comes by gossip."""

CATCH_UP_PAUSE_S = 5.0
MAX_CATCH_UP_PAUSE_S = 320.0
"""Between two snapshots that a node which is behind takes over: the first, doubled every time until none was needed for
the longest. Each may cost the whole sum, and whoever names a record and withholds its delta makes us ask."""

MIN_SNAPSHOT_RECORD_BYTES = 2048
"""Of records, about eight. The deltas of fewer are fetched one by one: less to download than a sum of 8 bytes a
coordinate, of which a delta of the top quarter has 0.23."""


UNTRUSTED_MESSAGE = (
    "neither the founder nor those who made most of what counts here vouch for it. This node keeps its sum and goes "
    "on. Only if it was away for long: join again in an empty folder, with a ticket of somebody whom you trust."
)

CONFLICT_MESSAGE = (
    "another peer holds another sum for the same records. One of the two is wrong, so neither is taken; what happened "
    "is fetched record by record where that is still possible."
)


class CatchUp:
    def __init__(self, context: NodeContext, transport: Transport, peers: PeerTable) -> None:
        self._context, self._transport, self._peers = context, transport, peers
        self._own_id = context.identity.id
        self._peers_ahead: dict[bytes, PeerAddress] = {}
        self._is_behind = asyncio.Event()
        self.num_attestations = 0
        self.started_from_snapshot = False

    async def load_first_snapshot(self, contacts: Sequence[PeerAddress], buckets: Sequence[BucketBackend]) -> None:
        """Take the first snapshot that anybody delivers: a peer, else a bucket."""
        for address in contacts[:SNAPSHOT_SOURCES]:
            try:
                return await self._adopt(address)
            except (PeerUnreachable, InvalidData, BlobMissing, AccumulatorFull) as error:
                self._context.events.emit(Failure(peer=address.id.hex(), summary="no snapshot", reason=str(error)))
        for bucket in buckets:
            if await bucket.adopt_snapshot():
                self.started_from_snapshot, self.num_attestations = True, bucket.num_attestations
                return

    def report_behind(self, peer: PeerAddress) -> None:
        """This peer counts deltas that nobody delivers."""
        self._peers_ahead[peer.id] = peer
        self._is_behind.set()

    async def run(self) -> None:
        """After a long time without news the deltas in between are kept by nobody: take a snapshot."""
        pause_s, clock = CATCH_UP_PAUSE_S, self._context.clock
        while True:
            start_s = clock.monotonic_s()
            await self._is_behind.wait()
            if clock.monotonic_s() - start_s > MAX_CATCH_UP_PAUSE_S:
                pause_s = CATCH_UP_PAUSE_S
            self._is_behind.clear()
            peer, self._peers_ahead = (
                self._rank_by_trust(self._peers_ahead.values())[0],
                {},
            )  # the next exchange names others again
            self._context.events.emit(FellBehind(peer=peer.id.hex()))
            try:
                await self._adopt(peer)
            except (PeerUnreachable, InvalidData, BlobMissing, AccumulatorFull) as error:
                summary = f"no snapshot from {peer.id.hex()[:10]}"
                self._context.events.emit(ImportantFailure(peer=peer.id.hex(), summary=summary, reason=str(error)))
            await clock.sleep(pause_s)
            pause_s = min(2 * pause_s, MAX_CATCH_UP_PAUSE_S)

    async def _adopt(self, peer: PeerAddress) -> None:
        """Take over a peer's sum, if those whom this node believes give their word for it."""
        ledger, offload = self._context.ledger, self._context.offload
        others = self._rank_by_trust(address for address in self._peers.addresses() if address.id != peer.id)
        if not is_trusted(ledger, self._own_id, Votes(frozenset(p.id for p in (peer, *others[:MAX_ATTESTERS])))):
            raise InvalidData(UNTRUSTED_MESSAGE)  # whatever they would say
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
        """A peer's offer, who else answers, and how many of these vouch for it. None where there is nothing to take.

        A newcomer tries to find one that another peer vouches for, since it passed through the same set of records, and
        takes the newest if there is none. `InvalidData` if this node does not believe those who offer and vouch.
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
                continue  # waiting for the silent took so long that the offer may be gone
            if votes.agreeing or not others:
                break
            await self._context.clock.sleep(0.2 * 2**attempt)
        if not trusted:
            raise InvalidData(UNTRUSTED_MESSAGE)
        return offer, others, len(votes.agreeing)

    def _rank_by_trust(self, addresses: Iterable[PeerAddress]) -> tuple[PeerAddress, ...]:
        """The founder, then those of whom most contributions count here."""
        founder, num_visible = self._context.ledger.genesis.founder, self._context.ledger.replica.records.num_visible
        return tuple(sorted(addresses, key=lambda peer: (peer.id != founder, -num_visible.get(peer.id, 0))))
