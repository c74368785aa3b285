"""The server side of a node. It answers each request from a peer with one reply, even if the request is invalid.

`codec.messages` describes the requests. `transfer` describes how a large blob is served in parts.
"""

from __future__ import annotations

import asyncio

from blake3 import blake3

from spikemesh.errors import BlobMissing, InvalidData
from spikemesh.swarm.codec import (
    MAX_PART_BYTES,
    PART_BYTES,
    BlobPart,
    GenesisReply,
    GetBlob,
    GetGenesis,
    GetPartHashes,
    Hello,
    Message,
    PartHashes,
    Refusal,
    Submission,
    Welcome,
    encode_genesis,
    encode_message,
)
from spikemesh.swarm.crdt import SyncMessage
from spikemesh.swarm.node.backends.base import NodeContext
from spikemesh.swarm.node.backends.gossip import GossipBackend
from spikemesh.swarm.node.peers import PeerTable, to_peer_address, to_peer_info
from spikemesh.swarm.node.rpc import read_message
from spikemesh.swarm.transport import ActiveMemberCheck, Handler, no_active_members

NUM_WELCOME_PEERS = 8
"""Number of random peers that are listed in the reply to a `Hello`.

A `Hello` is the message with which a peer introduces itself. Nodes send it often, so a small sample is enough for them
to discover each other. The sample is random, because a fixed list would make all nodes connect to the same few peers.
"""

MAX_PART_LISTS = 64


class DeferredHandler:
    """A request handler for a transport that starts before its node. It refuses requests until `bind` is called."""

    def __init__(self) -> None:
        self._handler: Handler | None = None
        self.is_active_member: ActiveMemberCheck = no_active_members

    def bind(self, handler: Handler, is_active_member: ActiveMemberCheck) -> None:
        """Forward all further requests to `handler`.

        `is_active_member` returns whether a peer is a member with an update that counts. The transport gives such peers
        priority.
        """
        self._handler = handler
        self.is_active_member = is_active_member

    async def __call__(self, peer_id: bytes, request: bytes) -> bytes:
        if self._handler is None:
            return encode_message(Refusal(reason="starting", text="this node is still starting; try again"))
        return await self._handler(peer_id, request)


class Service:
    """The request handler of a running node."""

    def __init__(self, context: NodeContext, gossip: GossipBackend, peers: PeerTable) -> None:
        self._context = context
        self._ledger = context.ledger
        self._offload = context.offload
        self._gossip = gossip
        self._peers = peers
        self._part_lists: dict[bytes, PartHashes] = {}
        self._initial_weights_lock = asyncio.Lock()
        self._initial_weights_parts: Message | None = None

    async def __call__(self, peer_id: bytes, request: bytes) -> bytes:
        """Decode a peer's request and return the encoded reply."""
        try:
            message = await read_message(request, self._offload)
            reply = await self._answer(peer_id, message)
        except InvalidData as error:
            reply = Refusal(reason="invalid", text=str(error))
        return encode_message(reply)

    async def _answer(self, peer_id: bytes, message: Message) -> Message:
        match message:
            case SyncMessage():
                return await self._gossip.handle_sync(peer_id, message)
            case GetBlob():
                return await self._offload(self._read_part, message)
            case GetPartHashes() if message.hash == self._ledger.genesis.init_hash:
                return await self._list_initial_weights_parts(message)
            case GetPartHashes():
                return await self._offload(self._list_parts, message)
            case Hello():
                return self._welcome(peer_id, message)
            case GetGenesis() if message.run_id != self._ledger.run_id:
                return self._refuse_other_run()
            case GetGenesis():
                return GenesisReply(data=encode_genesis(self._ledger.genesis))
            case Submission():
                return self._submit(peer_id, message)
            case _:
                return Refusal(reason="kind", text=f"a {type(message).__name__} is not a request")

    def _submit(self, peer_id: bytes, submission: Submission) -> Message:
        validator = self._context.validator
        peer = self._peers.get(peer_id)
        if validator is None or not validator.is_active:
            return Refusal(reason="not admin", text="this node does not validate the updates of guests")
        if peer is None:
            return Refusal(reason="unknown peer", text="send a Hello message first")
        return validator.submit(submission.record, peer.address)

    def _refuse_other_run(self) -> Refusal:
        return Refusal(reason="run", text=f"this node belongs to run {self._ledger.run_id.hex()[:8]}")

    def _welcome(self, peer_id: bytes, hello: Hello) -> Message:
        if hello.run_id != self._ledger.run_id:
            return self._refuse_other_run()
        if hello.address.id != peer_id:
            return Refusal(reason="identity", text="the key in the Hello message differs from the connection's key")
        neighbors = self._peers.sample(NUM_WELCOME_PEERS, exclude=peer_id)
        admin_node = self._peers.get(self._ledger.manifest.body.admin_node)
        if admin_node is not None and self._ledger.genesis.guest_slots:  # Guests must be able to find this node.
            neighbors.append(admin_node.address)
        self._peers.add(to_peer_address(hello.address))
        self._peers.record_greeting(peer_id, hello, hello.run_id)
        own = self._gossip.make_hello()
        return Welcome(
            peers=tuple(map(to_peer_info, neighbors)),
            name=own.name,
            software=own.software,
            is_training=own.is_training,
            proof=own.proof,
        )

    def _read_part(self, request: GetBlob) -> Message:
        length = min(request.length, MAX_PART_BYTES)
        try:
            blobs = self._ledger.store.blobs
            return BlobPart(
                data=blobs.read_range(request.hash, request.offset, length), total_bytes=blobs.size(request.hash)
            )
        except BlobMissing:
            return _refuse_missing(request.hash)

    async def _list_initial_weights_parts(self, request: GetPartHashes) -> Message:
        async with self._initial_weights_lock:  # Hash gigabytes only once, however many peers ask.
            if not isinstance(self._initial_weights_parts, PartHashes):
                self._initial_weights_parts = await self._offload(self._list_parts, request)
        return self._initial_weights_parts

    def _list_parts(self, request: GetPartHashes) -> Message:
        """Return the hashes of a blob's parts. Recent results are cached to avoid reading the blob again."""
        part_list = self._part_lists.get(request.hash)
        if part_list is not None:
            return part_list
        try:
            part_list = self._hash_parts(request.hash)
        except BlobMissing:
            return _refuse_missing(request.hash)
        self._part_lists[request.hash] = part_list
        while len(self._part_lists) > MAX_PART_LISTS:
            oldest = next(iter(self._part_lists))
            self._part_lists.pop(oldest, None)
        return part_list

    def _hash_parts(self, digest: bytes) -> PartHashes:
        blobs = self._ledger.store.blobs
        num_bytes = blobs.size(digest)
        hashes = []
        for offset in range(0, num_bytes, PART_BYTES):
            part = blobs.read_range(digest, offset, PART_BYTES)
            hashes.append(blake3(part).digest())
        return PartHashes(total_bytes=num_bytes, hashes=tuple(hashes))


def _refuse_missing(digest: bytes) -> Refusal:
    return Refusal(reason="missing", text=f"this node does not have blob {digest.hex()[:8]}")
