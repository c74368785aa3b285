"""A newcomer's start: a peer's replica as it stands, instead of replaying its history.

A snapshot is a pair that belongs together: the signed records, and the chunks of the sum they add up to. Another peer
first vouches that the same records gave it the same sum; then each piece is fetched by its hash, from everybody who
offers it now, and the records are verified one by one. From then on the sum is compared with everybody's, as anyone's
is.

A piece is kept on the disk when it comes. Who is interrupted asks for the same snapshot again, and fetches the rest.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from spikemesh.codec import GetSnapshot, Snapshot, Vouch, Vouched, decode_record, read_vouch, unpack_wires
from spikemesh.coordinates import chunk_sizes
from spikemesh.crdt import Accumulator, RecordSet, Replica
from spikemesh.errors import InvalidData, PeerUnreachable
from spikemesh.node.clock import Offload
from spikemesh.node.ledger import Ledger
from spikemesh.node.rpc import REQUEST_TIMEOUT_S, ask
from spikemesh.node.storage import Holdings
from spikemesh.node.transfer import PartsOnDisk, fetch_blob
from spikemesh.transport import PeerAddress, Transport

MAX_SNAPSHOT_RECORDS_BYTES = 1 << 30
MAX_VOUCHERS = 8
PIECES_AT_ONCE = 8
MAX_SOURCES = 4
BEGUN = "snapshot"
"""The value in the store that names the snapshot whose pieces are there."""

Fetch = Callable[[bytes, int], Awaitable[bytes]]
"""``await fetch(hash, num_bytes)`` is the blob of that hash and length."""
VOUCH_TIMEOUT_S = 3.0
"""All are asked at once. Some of them are behind NAT and will never answer; who waits for them does not train."""


async def ask_for_offer(
    transport: Transport,
    peer: PeerAddress,
    ledger: Ledger,
    wanted: bytes | None = None,
    timeout_s: float = REQUEST_TIMEOUT_S,
) -> Snapshot:
    """What a peer has to offer, in sizes that this run can have: of the set `wanted` if it still holds that."""
    offer = await ask(transport, peer, GetSnapshot(run_id=ledger.run_id, wanted=wanted), Snapshot, timeout_s)
    check_offer(offer, ledger, f"peer {peer}")
    return offer


def check_offer(offer: Snapshot, ledger: Ledger, source: str) -> None:
    """`InvalidData` unless the offer has the sizes that this run's snapshots have."""
    if len(offer.chunk_hashes) != len(_sizes(ledger)) or offer.records_bytes > MAX_SNAPSHOT_RECORDS_BYTES:
        raise InvalidData(
            f"{source} offers a snapshot of {len(offer.chunk_hashes)} chunks and {offer.records_bytes} bytes of "
            f"records; this run has {len(_sizes(ledger))} chunks, and {MAX_SNAPSHOT_RECORDS_BYTES} bytes are the most "
            "we take"
        )


async def fetch_snapshot(fetch: Fetch, ledger: Ledger, offer: Snapshot) -> Replica:
    """The replica that was offered, complete and consistent; whether its sum is right is for those who vouch to say."""
    sizes = (offer.records_bytes, *(8 * size for size in _sizes(ledger)))
    packed, *chunks = await _fetch_all(fetch, list(zip((offer.records_hash, *offer.chunk_hashes), sizes, strict=True)))
    records = RecordSet(ledger.replica.records.retractors).insert(
        decode_record(wire, run_id=ledger.run_id) for wire in unpack_wires(packed)
    )
    replica = Replica(records, Accumulator.from_bytes(ledger.num_coordinates, chunks))
    if (replica.records.digest, replica.sum.digest) != (offer.set_digest, offer.sum_digest):
        raise InvalidData("a snapshot does not have the digests it was announced with")
    return replica


async def _fetch_all(fetch: Fetch, wanted: list[tuple[bytes, int]]) -> list[bytes]:
    """Each piece, a few at a time. The first that fails ends it."""
    slots = asyncio.Semaphore(PIECES_AT_ONCE)

    async def one(digest: bytes, num_bytes: int) -> bytes:
        async with slots:
            return await fetch(digest, num_bytes)

    tasks = [asyncio.create_task(one(*piece)) for piece in wanted]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()


def begun(store: Holdings) -> bytes | None:
    """The set of records of the snapshot that was being fetched when this node stopped."""
    return store.get_value(BEGUN) or None


class Pieces:
    """The pieces of one offer: on the disk when they come, and from there if they came before a crash.

    `sources` all offer this snapshot. They are asked in turn, and for each other where one fails or is late.
    """

    def __init__(
        self, ledger: Ledger, transport: Transport, offload: Offload, offer: Snapshot, sources: Sequence[PeerAddress]
    ) -> None:
        self._store, self._transport, self._offload = ledger.store, transport, offload
        num_bytes = offer.records_bytes + sum(8 * size for size in _sizes(ledger))
        self._held = PartsOnDisk(ledger.store.pieces, offload, num_bytes)
        self._offer, self._sources = offer, sources
        self._num_fetched = 0

    async def begin(self) -> None:
        """Let go of what an other offer left."""
        await self._held.keep_only({self._offer.records_hash, *self._offer.chunk_hashes})
        await self._offload(self._store.set_value, BEGUN, self._offer.set_digest)

    async def fetch(self, digest: bytes, num_bytes: int) -> bytes:
        data = await self._held.get(digest)
        if data is None:
            first = self._num_fetched % len(self._sources)
            self._num_fetched += 1
            sources = [*self._sources[first:], *self._sources[:first]]
            data = await fetch_blob(self._transport, sources, digest, num_bytes)
            await self._held.add(digest, data)
        return data

    async def end(self) -> None:
        """The snapshot is part of the replica now."""
        await self._offload(self._store.set_value, BEGUN, b"")
        await self._held.keep_only()


async def offering(
    transport: Transport, peers: Sequence[PeerAddress], ledger: Ledger, offer: Snapshot
) -> tuple[PeerAddress, ...]:
    """Those of `peers` that offer the same snapshot."""

    async def has(peer: PeerAddress) -> bool:
        try:
            return await ask_for_offer(transport, peer, ledger, offer.set_digest, VOUCH_TIMEOUT_S) == offer
        except (PeerUnreachable, InvalidData):
            return False

    answers = await asyncio.gather(*map(has, peers))
    return tuple(peer for peer, offers in zip(peers, answers, strict=True) if offers)


@dataclass(frozen=True)
class Words:
    """Who holds the offered sum for the offered records, and who another one."""

    agreeing: frozenset[bytes] = frozenset()
    contradicting: frozenset[bytes] = frozenset()


def believes(ledger: Ledger, me: bytes, words: Words) -> bool:
    """Whether these words are enough to take a sum over, where the deltas that would prove it are gone.

    It takes the founder, or those who made over half of what others have added to the own sum: see
    docs/design/trust.md. Whose sum is empty has nothing to lose, and believes anybody whom
    nobody contradicts. Else a stranger's contradiction is worth no more than his word.
    """
    num_visible, others = ledger.replica.records.num_visible, words.agreeing - {me}
    num_of_others = sum(num_visible.values()) - num_visible.get(me, 0)
    num_theirs = sum(num_visible.get(author, 0) for author in others)
    if ledger.genesis.founder in others:
        return True
    return 2 * num_theirs > num_of_others if num_visible else not words.contradicting


async def vouchers(
    transport: Transport, peers: tuple[PeerAddress, ...], ledger: Ledger, offer: Snapshot
) -> tuple[Words, tuple[PeerAddress, ...]]:
    """What `peers` say of the sum that the offered records gave them, and who answered at all."""

    async def ask_one(peer: PeerAddress) -> Vouched | None:
        try:
            return await ask(transport, peer, Vouch(set_digest=offer.set_digest), Vouched, VOUCH_TIMEOUT_S)
        except (PeerUnreachable, InvalidData):
            return None

    asked = peers[:MAX_VOUCHERS]
    replies = await asyncio.gather(*map(ask_one, asked))
    answered = {
        peer: _own_word(peer, reply, ledger, offer)
        for peer, reply in zip(asked, replies, strict=True)
        if reply is not None
    }
    agreeing = frozenset(peer.id for peer, sum_digest in answered.items() if sum_digest == offer.sum_digest)
    silent = frozenset(peer.id for peer, sum_digest in answered.items() if sum_digest is None)
    return Words(agreeing, frozenset(peer.id for peer in answered) - agreeing - silent), tuple(answered)


def _own_word(peer: PeerAddress, reply: Vouched, ledger: Ledger, offer: Snapshot) -> bytes | None:
    """The sum that the peer itself vouches for. What it passes on of others is worth no more than its own word."""
    for vouch in reply.vouches:
        if vouch.author == peer.id:
            with contextlib.suppress(InvalidData):
                return read_vouch(vouch.word, run_id=ledger.run_id, set_digest=offer.set_digest, author=peer.id)
    return None


def _sizes(ledger: Ledger) -> list[int]:
    """Coordinates in each chunk of the run's sum."""
    sizes: list[int] = chunk_sizes(ledger.num_coordinates).tolist()
    return sizes
