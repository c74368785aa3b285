"""How a node takes over the run as it stands, instead of its history: at its start, and after a long absence."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence

from spikemesh.codec import Snapshot as Offer
from spikemesh.errors import BlobMissing, InvalidData, PeerUnreachable, SumFull
from spikemesh.node.backends.base import Context
from spikemesh.node.backends.bucket import BucketGossip
from spikemesh.node.events import Behind, Failed, Snapshot, Trouble
from spikemesh.node.peers import PeerTable
from spikemesh.node.snapshot import (
    MAX_SOURCES,
    MAX_VOUCHERS,
    Pieces,
    Words,
    ask_for_offer,
    begun,
    believes,
    fetch_snapshot,
    offering,
    vouchers,
)
from spikemesh.transport import PeerAddress, Transport

SNAPSHOT_TRIES = 5
SNAPSHOT_SOURCES = 3
"""Contacts that are asked for a snapshot, one after the other; what none of these delivers comes by gossip."""

CATCH_UP_PAUSE_S = 5.0
LONGEST_CATCH_UP_PAUSE_S = 320.0
"""Between two snapshots that a node which is behind takes over: the first, doubled every time until none was needed for
the longest. Each may cost the whole sum, and whoever names a record and withholds its delta makes us ask."""

SNAPSHOT_WORTH_BYTES = 2048
"""Of records, about eight. The deltas of fewer are fetched one by one: less to download than a sum of 8 bytes a
coordinate, of which a delta of the top quarter has 0.23."""


UNBELIEVED = (
    "neither the founder nor those who made most of what counts here vouch for it. This node keeps its sum and goes "
    "on. Only if it was away for long: join again in an empty folder, with a ticket of somebody whom you trust."
)

CONTRADICTED = (
    "another peer holds another sum for the same records. One of the two is wrong, so neither is taken; what happened "
    "is fetched record by record where that is still possible."
)


class Newcomer:
    def __init__(self, context: Context, transport: Transport, peers: PeerTable) -> None:
        self._context, self._transport, self._peers = context, transport, peers
        self._me = context.identity.id
        self._ahead: dict[bytes, PeerAddress] = {}
        self._is_behind = asyncio.Event()
        self.num_vouchers = 0
        self.started_from_snapshot = False

    async def start(self, contacts: Sequence[PeerAddress], buckets: Sequence[BucketGossip]) -> None:
        """Take the first snapshot that anybody delivers: a peer, else a bucket."""
        for address in contacts[:SNAPSHOT_SOURCES]:
            try:
                return await self._adopt(address)
            except (PeerUnreachable, InvalidData, BlobMissing, SumFull) as error:
                self._context.events.tell(Failed(peer=address.id.hex(), doing="no snapshot", why=str(error)))
        for bucket in buckets:
            if await bucket.adopt_snapshot():
                self.started_from_snapshot, self.num_vouchers = True, bucket.num_vouchers
                return

    def fall_behind(self, peer: PeerAddress) -> None:
        """This peer counts deltas that nobody delivers."""
        self._ahead[peer.id] = peer
        self._is_behind.set()

    async def catch_up_forever(self) -> None:
        """After a long time without news the deltas in between are kept by nobody: take a snapshot."""
        pause_s, clock = CATCH_UP_PAUSE_S, self._context.clock
        while True:
            start_s = clock.monotonic_s()
            await self._is_behind.wait()
            if clock.monotonic_s() - start_s > LONGEST_CATCH_UP_PAUSE_S:
                pause_s = CATCH_UP_PAUSE_S
            self._is_behind.clear()
            peer, self._ahead = self._weightiest(self._ahead.values())[0], {}  # the next exchange names others again
            self._context.events.tell(Behind(peer=peer.id.hex()))
            try:
                await self._adopt(peer)
            except (PeerUnreachable, InvalidData, BlobMissing, SumFull) as error:
                doing = f"no snapshot from {peer.id.hex()[:10]}"
                self._context.events.tell(Trouble(peer=peer.id.hex(), doing=doing, why=str(error)))
            await clock.sleep(pause_s)
            pause_s = min(2 * pause_s, LONGEST_CATCH_UP_PAUSE_S)

    async def _adopt(self, peer: PeerAddress) -> None:
        """Take over a peer's sum, if those whom this node believes give their word for it."""
        ledger, offload = self._context.ledger, self._context.offload
        others = self._weightiest(address for address in self._peers.addresses() if address.id != peer.id)
        if not believes(ledger, self._me, Words(frozenset(p.id for p in (peer, *others[:MAX_VOUCHERS])))):
            raise InvalidData(UNBELIEVED)  # whatever they would say
        chosen = await self._choose(peer, others)
        if chosen is None:
            return
        offer, others, self.num_vouchers = chosen
        num_bytes = offer.records_bytes + 8 * ledger.num_coordinates
        self._context.events.tell(Snapshot(peer=peer.id.hex(), num_bytes=num_bytes, num_vouchers=self.num_vouchers))
        same = await offering(self._transport, others[: MAX_SOURCES - 1], ledger, offer)
        pieces = Pieces(ledger, self._transport, offload, offer, (peer, *same))
        await pieces.begin()
        await self._context.admission.adopt(await fetch_snapshot(pieces.fetch, ledger, offer))
        await pieces.end()
        self.started_from_snapshot = True

    async def _choose(
        self, peer: PeerAddress, others: tuple[PeerAddress, ...]
    ) -> tuple[Offer, tuple[PeerAddress, ...], int] | None:
        """A peer's offer, who else answers, and how many of these vouch for it. None where there is nothing to take.

        A newcomer tries to find one that another peer vouches for, since it passed through the same set of records, and
        takes the newest if there is none. `InvalidData` if this node does not believe those who offer and vouch.
        """
        ledger, has_history = self._context.ledger, len(self._context.ledger.replica.records.visible) > 0
        wanted = await self._context.offload(begun, ledger.store)
        for attempt in range(SNAPSHOT_TRIES):
            offer = await ask_for_offer(self._transport, peer, ledger, wanted)
            if offer.records_bytes < SNAPSHOT_WORTH_BYTES and not len(ledger.replica.records):
                return None
            asked = others[:MAX_VOUCHERS]
            words, others = await vouchers(self._transport, asked, ledger, offer)
            is_believed = believes(ledger, self._me, Words(words.agreeing | {peer.id}, words.contradicting))
            if not is_believed and not has_history:
                raise InvalidData(CONTRADICTED)
            if is_believed and has_history:
                break
            if len(others) < len(asked):
                continue  # waiting for the silent took so long that the offer may be gone
            if words.agreeing or not others:
                break
            await self._context.clock.sleep(0.2 * 2**attempt)
        if not is_believed:
            raise InvalidData(UNBELIEVED)
        return offer, others, len(words.agreeing)

    def _weightiest(self, addresses: Iterable[PeerAddress]) -> tuple[PeerAddress, ...]:
        """The founder, then those of whom most contributions count here."""
        founder, num_visible = self._context.ledger.genesis.founder, self._context.ledger.replica.records.num_visible
        return tuple(sorted(addresses, key=lambda peer: (peer.id != founder, -num_visible.get(peer.id, 0))))
