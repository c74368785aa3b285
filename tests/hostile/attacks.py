"""Building blocks for attacks by a Byzantine peer, which sends well-formed messages with false content."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count

import msgspec
import numpy as np
from blake3 import blake3

from spikemesh.codec import (
    Attestations,
    GetAttestations,
    GetBlob,
    Hello,
    Message,
    PeerInfo,
    Welcome,
    decode_message,
    encode_message,
    sign_attestation,
    sign_record,
)
from spikemesh.codec.messages import MAX_PEERS, SignedAttestation
from spikemesh.crdt import Accumulator, Contribution, Record, Replica, SyncMessage
from spikemesh.node import Node
from spikemesh.sim.fixtures import RUN_ID, make_contribution, make_identity
from spikemesh.store import RecordRow
from tests.node.cluster import Cluster, publish
from tests.transport.memory import MemoryTransport

INITIAL_WEIGHTS = b"the initial weights: a blob that every node has, but that is not a delta"
ATTACKER = 7


def forge_contribution(
    blob: bytes, seq: int, num_bytes: int | None = None, *, author: int = ATTACKER, run_id: bytes = RUN_ID
) -> Record:
    """Return a validly signed contribution that claims `blob` as its delta, optionally with a wrong length."""
    signed, _ = make_contribution(author, seq)
    assert isinstance(signed.body, Contribution)
    length = len(blob) if num_bytes is None else num_bytes
    delta_hash = blake3(blob).digest()
    body = msgspec.structs.replace(signed.body, run_id=run_id, delta_hash=delta_hash, delta_bytes=length)
    return sign_record(body, make_identity(author).private_key)


def forge_replica(replica: Replica, record: Record) -> Replica:
    """Return a replica with one more record and an accumulator that matches none of its records."""
    values = [np.full(len(chunk.values), 777_777_777, "<i8").tobytes() for chunk in replica.accumulator.chunks]
    return Replica(
        replica.records.insert([record]), Accumulator.from_bytes(replica.accumulator.num_coordinates, values)
    )


def install_replica(node: Node, replica: Replica) -> None:
    """Make a node hold, offer and attest to `replica` without having its deltas."""
    rows = (RecordRow(id=r.id, author=r.author, seq=r.seq, wire=r.wire) for r in replica.records)
    node.ledger.store.add_records(rows)
    node.ledger.replica = replica
    node.ledger._append_history()


async def push_records(attacker: Node, node: Node, *records: Record) -> None:
    """Push records to a node as gossip does."""
    await send_message(
        attacker, node, SyncMessage(set_digest=bytes(32), records=tuple(record.wire for record in records))
    )


async def send_message(attacker: Node, node: Node, message: SyncMessage) -> None:
    await attacker.transport.request(
        node.transport.address, encode_message(message), timeout_s=10, max_reply_bytes=1 << 22
    )


def corrupt_encodings(record: Record) -> Iterator[bytes]:
    """Yield corrupted encodings of a record: truncated, extended, and with single bits flipped."""
    yield record.wire[:-1]
    yield record.wire + b"x"
    for offset in range(0, len(record.wire), 16):
        yield record.wire[:offset] + bytes([record.wire[offset] ^ 1]) + record.wire[offset + 1 :]


def forge_attestations(attacker: Node) -> None:
    """Make a node attest to a wrong accumulator for every record set."""
    serve = attacker.handler

    async def answer(peer_id: bytes, request: bytes) -> bytes:
        message = decode_message(request)
        if not isinstance(message, GetAttestations):
            return await serve(peer_id, request)
        attestation = sign_attestation(RUN_ID, message.set_digest, b"x" * 32, attacker.context.identity.private_key)
        return encode_message(Attestations(attestations=(SignedAttestation(attacker.id, attestation),)))

    attacker.handler = answer  # type: ignore[method-assign, assignment]


def forge_addresses(attacker: Node) -> None:
    """Make a node answer greetings with wrong addresses for real peers, plus many nonexistent peers."""
    serve, made_up = attacker.handler, count()

    async def answer(peer_id: bytes, request: bytes) -> bytes:
        reply = await serve(peer_id, request)
        if not isinstance(decode_message(request), Hello):
            return reply
        names = [peer.id for peer in attacker.peers.addresses() if peer.id != peer_id][:MAX_PEERS]
        names += [blake3(b"%d" % next(made_up)).digest() for _ in range(MAX_PEERS - len(names))]
        return encode_message(Welcome(peers=tuple(PeerInfo(id=name, addresses=("127.0.0.1:1",)) for name in names)))

    attacker.handler = answer  # type: ignore[method-assign, assignment]


async def connect_sybils(cluster: Cluster, node: Node, num_keys: int) -> None:
    """Connect Sybil identities to a node. They agree with every message and forward nothing."""

    async def answer(_peer_id: bytes, request: bytes) -> bytes:
        message = decode_message(request)
        return encode_message(
            SyncMessage(set_digest=message.set_digest) if isinstance(message, SyncMessage) else Welcome(peers=())
        )

    for number in range(1000, 1000 + num_keys):
        key = MemoryTransport(cluster.network, id=make_identity(number).id)
        await key.start(answer)
        hello = Hello(run_id=RUN_ID, address=PeerInfo(id=key.address.id))
        await key.request(node.transport.address, encode_message(hello), timeout_s=10, max_reply_bytes=1 << 16)


async def assert_still_syncing(cluster: Cluster, *nodes: Node) -> None:
    """Assert that a new contribution from the first node still reaches all of `nodes`."""
    seq = nodes[0].ledger.next_seq(nodes[0].id)
    await publish(nodes[0], *make_contribution(1, seq))
    await cluster.wait_until_equal(*nodes)
    assert all(node.ledger.replica.records.last_seq(nodes[0].id) == seq for node in nodes)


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
