"""Building blocks for attacks by a Byzantine peer, which sends well-formed messages with false content."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import count

import numpy as np
from blake3 import blake3

from spikemesh.swarm.codec import GetBlob, Hello, Message, PeerInfo, Welcome, decode_message, encode_message
from spikemesh.swarm.codec.messages import MAX_PEERS
from spikemesh.swarm.crdt import Accumulator, ArrayChunk, Record, Replica, SyncMessage, make_push
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.node import Node
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import INVITE, RUN_ID, make_identity, make_update
from testbed.simulator.memory_transport import MemoryTransport

INITIAL_WEIGHTS = b"the initial weights: a blob that every node has, but that is not a delta"
ATTACKER = 7


def forge_update(
    blob: bytes,
    seq: int,
    num_bytes: int | None = None,
    *,
    signer: int = ATTACKER,
    run_id: bytes = RUN_ID,
    invite: Identity | None = INVITE,
) -> Record:
    """Return a validly signed update that claims `blob` as its delta, optionally with a wrong length."""
    length = len(blob) if num_bytes is None else num_bytes
    return make_update(signer, seq, delta=blob, invite=invite, run_id=run_id, delta_bytes=length)[0]


def forge_replica(replica: Replica, *records: Record) -> Replica:
    """Return a replica that also has `records`, and whose accumulator is not the sum of its deltas."""
    chunks = tuple(ArrayChunk(np.full_like(chunk.values, 777_777_777)) for chunk in replica.accumulator.chunks)
    return Replica(replica.records.insert(records), Accumulator(replica.accumulator.num_coordinates, chunks))


async def push_records(attacker: Node, node: Node, *records: Record) -> None:
    """Push records to a node as gossip does."""
    await send_message(attacker, node, make_push(attacker.ledger.replica, records))


async def send_message(attacker: Node, node: Node, message: Message) -> Message:
    """Send any message to a node, and return the reply."""
    request = encode_message(message)
    return decode_message(
        await attacker.transport.request(node.transport.address, request, timeout_s=10, max_reply_bytes=1 << 22)
    )


def agree_with(message: SyncMessage) -> SyncMessage:
    """Return a reply that claims to have the same state as the sender of `message`."""
    return SyncMessage(
        roster_digest=message.roster_digest,
        rank=message.rank,
        set_digest=message.set_digest,
        accumulator_digest=message.accumulator_digest,
    )


def forge_addresses(attacker: Node) -> None:
    """Make a node answer greetings with wrong addresses for real peers, plus many nonexistent peers."""
    serve = attacker.handler
    made_up = count()

    async def answer(peer_id: bytes, request: bytes) -> bytes:
        reply = await serve(peer_id, request)
        if not isinstance(decode_message(request), Hello):
            return reply
        names = [peer.id for peer in attacker.peers.addresses() if peer.id != peer_id][:MAX_PEERS]
        names += [blake3(b"%d" % next(made_up)).digest() for _ in range(MAX_PEERS - len(names))]
        return encode_message(Welcome(peers=tuple(PeerInfo(id=name, addresses=("127.0.0.1:1",)) for name in names)))

    attacker.handler = answer  # type: ignore[method-assign, assignment]


async def connect_sybils(cluster: Cluster, node: Node, num_keys: int) -> None:
    """Connect Sybil identities to a node. They claim to train, agree with every message and forward nothing."""

    async def answer(_peer_id: bytes, request: bytes) -> bytes:
        message = decode_message(request)
        return encode_message(agree_with(message) if isinstance(message, SyncMessage) else Welcome(peers=()))

    for number in range(1000, 1000 + num_keys):
        key = MemoryTransport(cluster.network, id=make_identity(number).id)
        await key.start(answer)
        hello = Hello(run_id=cluster.run_id, address=PeerInfo(id=key.address.id), is_training=True)
        await key.request(node.transport.address, encode_message(hello), timeout_s=10, max_reply_bytes=1 << 16)


async def assert_still_syncing(cluster: Cluster, *nodes: Node) -> None:
    """Assert that a new update from the first node still reaches all of `nodes`."""
    record, delta = make_update(1, 1000 + len(nodes[0].ledger.records), run_id=cluster.run_id)
    assert await nodes[0].publish(record, delta)
    await cluster.wait_until_equal(*nodes)
    assert all(record.id in node.ledger.records for node in nodes)


def delay_replies(wait_s: float, message_type: type[Message] = GetBlob) -> Callable[[Node], None]:
    """Return a hook that makes a node delay its replies to one message type (by default, blob requests)."""

    def prepare(attacker: Node) -> None:
        serve = attacker.handler

        async def answer(peer_id: bytes, request: bytes) -> bytes:
            if isinstance(decode_message(request), message_type):
                await attacker.clock.sleep(wait_s)
            return await serve(peer_id, request)

        attacker.handler = answer  # type: ignore[method-assign, assignment]

    return prepare


def keep_quiet(node: Node) -> None:
    """Make a node only answer requests."""
    node.gossip.run = asyncio.Event().wait  # type: ignore[method-assign, assignment]


def rewrite_replies(rewrite: Callable[[Message, Message], Message], wait_s: float = 0.0) -> Callable[[Node], None]:
    """Return a hook that makes a quiet node send `rewrite(request, reply)`, after `wait_s` if that changes it."""

    def prepare(node: Node) -> None:
        keep_quiet(node)
        serve = node.handler

        async def answer(sender: bytes, request: bytes) -> bytes:
            reply = decode_message(await serve(sender, request))
            rewritten = rewrite(decode_message(request), reply)
            if rewritten is not reply:
                await node.clock.sleep(wait_s)
            return encode_message(rewritten)

        node.handler = answer  # type: ignore[method-assign, assignment]

    return prepare
