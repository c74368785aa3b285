"""The server side of a node. It answers each request from a peer with one reply, even if the request is invalid.

A peer can introduce itself (`Hello`), sync records (`SyncMessage`), fetch the genesis (`GetGenesis`), or talk to the
node's extension (`ExtensionRequest`). It can also download a blob (`GetBlob`). For a large blob, it first asks for the
hash of each 1 MiB part (`GetPartHashes`), so that it can take the parts from several peers and verify each one.
In a public run, `Uploads` meters every reply to a non-member.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from weakref import WeakValueDictionary

from blake3 import blake3
from msgspec.structs import replace

from spikemesh.errors import BlobMissing, InvalidData, StoreCorrupt
from spikemesh.swarm.codec import (
    MAX_PART_BYTES,
    PART_BYTES,
    BlobPart,
    DecisionsReply,
    ExtensionReply,
    ExtensionRequest,
    GenesisReply,
    GetBlob,
    GetDecisions,
    GetGenesis,
    GetPartHashes,
    Hello,
    Message,
    PartHashes,
    Refusal,
    Welcome,
    encode_genesis,
    encode_message,
)
from spikemesh.swarm.crdt import SyncMessage
from spikemesh.swarm.extension import Extension
from spikemesh.swarm.ledger.store_protocol import BlobStorage
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.swarm.sync.gossip import GossipBackend
from spikemesh.swarm.sync.peers import PeerTable, to_peer_info
from spikemesh.swarm.sync.rpc import MAX_INLINE_DECODE_BYTES, read_message
from spikemesh.swarm.sync.uploads import Uploads

NUM_WELCOME_PEERS = 8
"""Number of random peers that are listed in the reply to a `Hello`.

Nodes send a `Hello` often, so a small sample is enough for them to discover each other. The sample is random, because
a fixed list would make all nodes connect to the same few peers.
"""

NUM_WELCOME_SEALERS = 4
"""That reply also lists this many sealers, so that guests can find one."""

MAX_CACHED_PART_HASHES = 1 << 18
"""At 1 MiB per part, this covers 256 GiB of blobs. The cache keeps peers from having a blob hashed again and again."""

MAX_NON_MEMBER_THREADS = 2
"""Non-members get only this many of the threads that also serve members and update the ledger."""

BUSY = Refusal(reason="busy", text="this node is uploading to other peers; ask another one")
BANNED = Refusal(reason="banned", text="the run's admin has banned this key")


class Service:
    """The request handler of a running node.

    Args:
        get_extension: Returns the node's extension, which is assigned after the node was built.
    """

    def __init__(
        self,
        context: NodeContext,
        gossip: GossipBackend,
        peers: PeerTable,
        uploads: Uploads,
        get_extension: Callable[[], Extension],
    ) -> None:
        self._ledger = context.ledger
        self._offload = context.offload
        self._gossip = gossip
        self._peers = peers
        self._uploads = uploads
        self._get_extension = get_extension
        self._non_member_threads = asyncio.Semaphore(MAX_NON_MEMBER_THREADS)
        self._part_lists: dict[bytes, PartHashes] = {}
        self._num_cached_hashes = 0
        self._hashing_locks: WeakValueDictionary[bytes, asyncio.Lock] = WeakValueDictionary()

    async def __call__(self, peer_id: bytes, request: bytes) -> bytes:
        """Decode a peer's request and return the encoded reply."""
        try:
            is_small = len(request) <= MAX_INLINE_DECODE_BYTES
            async with nullcontext() if is_small else self._limit_threads(peer_id):
                message = await read_message(request, self._offload)
            reply = await self._answer(peer_id, message)
        except InvalidData as error:
            reply = Refusal(reason="invalid", text=str(error))
        return self._encode_metered(peer_id, reply, len(request))

    def _encode_metered(self, peer_id: bytes, reply: Message, request_bytes: int) -> bytes:
        """Encode a reply, or a short substitute if the peer may not have that many bytes now."""
        data = encode_message(reply)
        if isinstance(reply, BlobPart):  # It was metered before it was read from disk.
            return data
        if isinstance(reply, ExtensionReply) and peer_id in self._uploads.priorities.slot_holders:
            return data  # These are small, and a guest could not work without them.
        if self._uploads.admit_message(peer_id, len(data), request_bytes):
            return data
        # A peer whose greeting is refused would take this node for unreachable.
        return encode_message(replace(reply, peers=()) if isinstance(reply, Welcome) else BUSY)

    def _limit_threads(self, peer_id: bytes) -> AbstractAsyncContextManager[None]:
        return nullcontext() if self._peers.is_member(peer_id) else self._non_member_threads

    async def _answer(self, peer_id: bytes, message: Message) -> Message:
        match message:
            case GetBlob() | GetPartHashes() | GetGenesis() if self._uploads.is_shut_out(peer_id):
                return BANNED
            case SyncMessage():
                return await self._gossip.handle_sync(peer_id, message)
            case GetBlob():
                return await self._serve_part(peer_id, message)
            case GetPartHashes():
                async with self._limit_threads(peer_id):
                    return await self._list_parts(await self._choose_blobs(peer_id, message.hash), message.hash)
            case Hello():
                return self._welcome(peer_id, message)
            case GetGenesis() if message.run_id != self._ledger.run_id:
                return self._refuse_other_run()
            case GetGenesis():
                return GenesisReply(data=encode_genesis(self._ledger.genesis))
            case GetDecisions():
                decisions = tuple(decision.wire for decision in self._ledger.roster.signed)
                return DecisionsReply(decisions=decisions, history_bytes=self._ledger.manifest.signed.history_bytes)
            case ExtensionRequest():
                reply = self._get_extension().answer(peer_id, message.data)
                return reply if isinstance(reply, Refusal) else ExtensionReply(data=reply)
            case _:
                return Refusal(reason="kind", text=f"a {type(message).__name__} is not a request")

    def _refuse_other_run(self) -> Refusal:
        return Refusal(reason="run", text=f"this node belongs to run {self._ledger.run_id.hex()[:8]}")

    def _welcome(self, peer_id: bytes, hello: Hello) -> Message:
        if hello.run_id != self._ledger.run_id:
            return self._refuse_other_run()
        if hello.address.id != peer_id:
            return Refusal(reason="identity", text="the key in the Hello message differs from the connection's key")
        neighbors = self._peers.sample(NUM_WELCOME_PEERS, exclude=peer_id)
        listed = {peer_id, *(address.id for address in neighbors)}
        sealers = self._peers.list_own_addresses(self._ledger.records.sealers_in_turn[:NUM_WELCOME_SEALERS])
        neighbors += [address for address in sealers if address.id not in listed]
        self._peers.record_greeting(peer_id, hello, hello.run_id)
        own = self._gossip.make_hello()
        return Welcome(
            peers=() if self._uploads.is_shut_out(peer_id) else tuple(map(to_peer_info, neighbors)),
            address=own.address,
            name=own.name,
            software=own.software,
            is_training=own.is_training,
            proof=own.proof,
        )

    async def _choose_blobs(self, peer_id: bytes, digest: bytes) -> BlobStorage:
        """Return the outbox if it has this blob and the peer may read it, and otherwise the ledger's blobs."""
        store = self._ledger.store
        if await self._get_extension().release_outbox_blob(peer_id, digest):
            return store.outbox
        return store.blobs

    async def _serve_part(self, peer_id: bytes, request: GetBlob) -> Message:
        async with self._limit_threads(peer_id):
            blobs = await self._choose_blobs(peer_id, request.hash)
            if self._uploads.is_metered(peer_id):
                # "Busy" tells the peer that asking again is worthwhile, so it must not be said of a missing blob.
                try:
                    total_bytes = await self._offload(blobs.size, request.hash)
                except BlobMissing:
                    return _refuse_missing(request.hash)
                if not self._uploads.admit_part(peer_id, request, total_bytes):
                    return BUSY
            if blobs is self._ledger.store.outbox:
                self._uploads.permits.make_way(peer_id)
            return await self._offload(_read_part, blobs, request)

    async def _list_parts(self, blobs: BlobStorage, digest: bytes) -> Message:
        """Return the hashes of a blob's parts. A large blob is hashed only once, however many peers ask."""
        async with self._hashing_locks.setdefault(digest, asyncio.Lock()):
            part_list = self._part_lists.get(digest)
            if part_list is not None:
                return part_list
            try:
                part_list = await self._offload(self._hash_parts, blobs, digest)
            except BlobMissing:
                return _refuse_missing(digest)
            if len(part_list.hashes) > 1:
                self._part_lists[digest] = part_list
                self._num_cached_hashes += len(part_list.hashes)
            while self._num_cached_hashes > MAX_CACHED_PART_HASHES:
                oldest = self._part_lists.pop(next(iter(self._part_lists)))
                self._num_cached_hashes -= len(oldest.hashes)
            return part_list

    def _hash_parts(self, blobs: BlobStorage, digest: bytes) -> PartHashes:
        num_bytes = blobs.size(digest)
        hashes = []
        whole = blake3()
        for offset in range(0, num_bytes, PART_BYTES):
            part = blobs.read_range(digest, offset, PART_BYTES)
            hashes.append(blake3(part).digest())
            whole.update(part)
        if whole.digest() != digest:  # A list of damaged parts would stay in the cache after the blob is repaired.
            with suppress(StoreCorrupt):
                blobs.get(digest)  # A full read sets the damaged file aside.
            raise BlobMissing
        return PartHashes(total_bytes=num_bytes, hashes=tuple(hashes))


def _read_part(blobs: BlobStorage, request: GetBlob) -> Message:
    length = min(request.length, MAX_PART_BYTES)
    try:
        total_bytes = blobs.size(request.hash)
        if request.offset == 0 and length >= total_bytes:
            # Only this read would tell the node that a small blob has rotted. `_hash_parts` checks a large one.
            return BlobPart(data=bytes(blobs.get(request.hash)), total_bytes=total_bytes)
        return BlobPart(data=blobs.read_range(request.hash, request.offset, length), total_bytes=total_bytes)
    except (BlobMissing, StoreCorrupt):
        return _refuse_missing(request.hash)


def _refuse_missing(digest: bytes) -> Refusal:
    return Refusal(reason="missing", text=f"this node does not have blob {digest.hex()[:8]}")
