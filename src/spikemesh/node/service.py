"""What a node answers to its peers: one request, one reply, whatever they send."""

from __future__ import annotations

from blake3 import blake3

from spikemesh.codec import (
    MAX_PART_BYTES,
    PART_BYTES,
    BlobPart,
    GenesisReply,
    GetBlob,
    GetGenesis,
    GetParts,
    GetSnapshot,
    Hello,
    Message,
    Parts,
    Refused,
    Vouch,
    Vouched,
    Welcome,
    encode_genesis,
    encode_message,
)
from spikemesh.crdt import SyncMessage
from spikemesh.errors import BlobMissing, InvalidData
from spikemesh.node.backends.base import Context
from spikemesh.node.backends.gossip import Gossip
from spikemesh.node.peers import PeerTable, address_of, info_of
from spikemesh.node.rpc import MISSING, read_message
from spikemesh.transport import Counts, Handler, nobody

NUM_WELCOME_PEERS = 8
"""Told to whoever says hello, at random: everybody says it often, and who is told of all meets the same few."""

MAX_PART_LISTS = 64


class Door:
    """What a transport is opened with before there is a node behind it: its handler, and whose work `counts`."""

    def __init__(self) -> None:
        self._handler: Handler | None = None
        self.counts: Counts = nobody

    def open_to(self, handler: Handler, counts: Counts) -> None:
        self._handler, self.counts = handler, counts

    async def __call__(self, peer_id: bytes, request: bytes) -> bytes:
        if self._handler is None:
            return encode_message(Refused(reason="starting", text="this node is still starting; try again"))
        return await self._handler(peer_id, request)


class Service:
    def __init__(self, context: Context, gossip: Gossip, peers: PeerTable) -> None:
        self._ledger, self._snapshots, self._offload = context.ledger, context.snapshots, context.offload
        self._vouch, self._gossip, self._peers = context.vouch, gossip, peers
        self._part_lists: dict[bytes, Parts] = {}

    async def __call__(self, peer_id: bytes, request: bytes) -> bytes:
        """The transport's handler."""
        try:
            message = await read_message(request, self._offload)
            reply = await self._answer(peer_id, message)
        except InvalidData as error:
            reply = Refused(reason="invalid", text=str(error))
        return encode_message(reply)

    async def _answer(self, peer_id: bytes, message: Message) -> Message:
        match message:
            case SyncMessage():
                return self._gossip.answer_sync(peer_id, message)
            case GetBlob():
                return await self._offload(self._blob_part, message)
            case GetParts():
                return await self._offload(self._parts, message)
            case Hello():
                return self._welcome(peer_id, message)
            case GetGenesis() | GetSnapshot() if message.run_id != self._ledger.run_id:
                return self._other_run()
            case GetGenesis():
                return GenesisReply(data=encode_genesis(self._ledger.genesis))
            case GetSnapshot():
                return self._snapshots.offer(message.wanted)
            case Vouch():
                return Vouched(vouches=tuple(filter(None, [self._vouch(message.set_digest)])))
            case _:
                return Refused(reason="kind", text=f"a {type(message).__name__} is not a request")

    def _other_run(self) -> Refused:
        return Refused(reason="run", text=f"this node takes part in run {self._ledger.run_id.hex()[:8]}")

    def _welcome(self, peer_id: bytes, hello: Hello) -> Message:
        if hello.run_id != self._ledger.run_id:
            return self._other_run()
        if hello.address.id != peer_id:
            return Refused(reason="identity", text="the hello names another key than the connection")
        known = self._peers.sample(NUM_WELCOME_PEERS, without=peer_id)
        self._peers.learn(address_of(hello.address))
        self._peers.met(peer_id, hello)
        own = self._gossip.hello()
        return Welcome(peers=tuple(map(info_of, known)), name=own.name, software=own.software)

    def _blob_part(self, wanted: GetBlob) -> Message:
        length = min(wanted.length, MAX_PART_BYTES)
        held = self._snapshots.piece(wanted.hash)
        if held is not None:
            return BlobPart(data=held[wanted.offset : wanted.offset + length], total_bytes=len(held))
        try:
            blobs = self._ledger.store.blobs
            return BlobPart(
                data=blobs.read_range(wanted.hash, wanted.offset, length), total_bytes=blobs.size(wanted.hash)
            )
        except BlobMissing:
            return _missing(wanted.hash)

    def _parts(self, wanted: GetParts) -> Message:
        """The hashes of a blob's parts. The last lists are remembered, so that asking again costs no reading."""
        known = self._part_lists.get(wanted.hash)
        if known is None:
            held = self._snapshots.piece(wanted.hash)
            blobs = self._ledger.store.blobs
            try:
                num_bytes = blobs.size(wanted.hash) if held is None else len(held)
                starts = range(0, num_bytes, PART_BYTES)
                parts = (
                    blobs.read_range(wanted.hash, n, PART_BYTES) if held is None else held[n : n + PART_BYTES]
                    for n in starts
                )
                known = Parts(total_bytes=num_bytes, hashes=tuple(blake3(part).digest() for part in parts))
            except BlobMissing:
                return _missing(wanted.hash)
            self._part_lists[wanted.hash] = known
            while len(self._part_lists) > MAX_PART_LISTS:
                self._part_lists.pop(next(iter(self._part_lists)), None)
        return known


def _missing(digest: bytes) -> Refused:
    return Refused(reason=MISSING, text=f"this node does not hold blob {digest.hex()[:8]}")
