"""What a participant can do who speaks the protocol well and lies: small moves, to be put together."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count

import msgspec
import numpy as np
from blake3 import blake3

from spikemesh.codec import (
    GetBlob,
    Hello,
    Message,
    PeerInfo,
    SignedVouch,
    Vouch,
    Vouched,
    Welcome,
    decode_message,
    encode_message,
    sign_record,
    sign_vouch,
)
from spikemesh.codec.messages import MAX_PEERS
from spikemesh.crdt import Contribution, Accumulator, Record, Replica, SyncMessage
from spikemesh.node import Node
from spikemesh.sim.fixtures import RUN_ID, contribution, identity
from spikemesh.store import RecordRow
from tests.node.world import World, publish
from tests.transport.memory import MemoryTransport

START = b"the weights that a run began with: a blob that everybody holds, and no delta"
LIAR = 7


def naming(
    blob: bytes, seq: int, num_bytes: int | None = None, *, author: int = LIAR, run_id: bytes = RUN_ID
) -> Record:
    """A well signed contribution whose delta is said to be this blob, of this length."""
    signed, _ = contribution(author, seq)
    assert isinstance(signed.body, Contribution)
    length = len(blob) if num_bytes is None else num_bytes
    delta_hash = blake3(blob).digest()
    body = msgspec.structs.replace(signed.body, run_id=run_id, delta_hash=delta_hash, delta_bytes=length)
    return sign_record(body, identity(author).private_key)


def plant(replica: Replica, record: Record) -> Replica:
    """Its records and one more, and a sum that follows from none of them."""
    values = [np.full(len(chunk.values), 777_777_777, "<i8").tobytes() for chunk in replica.sum.chunks]
    return Replica(replica.records.insert([record]), Accumulator.from_bytes(replica.sum.num_coordinates, values))


def pretend(node: Node, replica: Replica) -> None:
    """Hold this replica, offer it and vouch for it, without a delta of it."""
    rows = (RecordRow(id=r.id, author=r.author, seq=r.seq, wire=r.wire) for r in replica.records)
    node.ledger.store.add_records(rows)
    node.ledger.replica = replica
    node.ledger._remember()


async def send(liar: Node, node: Node, *records: Record) -> None:
    """Of its own accord, as gossip does."""
    await say(liar, node, SyncMessage(set_digest=bytes(32), records=tuple(record.wire for record in records)))


async def say(liar: Node, node: Node, message: SyncMessage) -> None:
    await liar.transport.request(node.transport.address, encode_message(message), timeout_s=10, max_reply_bytes=1 << 22)


def spoilt(record: Record) -> Iterator[bytes]:
    """What is almost the bytes of this record: cut off, longer, with another bit here and there."""
    yield record.wire[:-1]
    yield record.wire + b"x"
    for place in range(0, len(record.wire), 16):
        yield record.wire[:place] + bytes([record.wire[place] ^ 1]) + record.wire[place + 1 :]


def vouch_falsely(liar: Node) -> None:
    """For `World.start`, or at any time: whatever it is asked for, it signs another sum."""
    serve = liar.serve

    async def answer(peer_id: bytes, request: bytes) -> bytes:
        message = decode_message(request)
        if not isinstance(message, Vouch):
            return await serve(peer_id, request)
        word = sign_vouch(RUN_ID, message.set_digest, b"x" * 32, liar.context.identity.private_key)
        return encode_message(Vouched(vouches=(SignedVouch(liar.id, word),)))

    liar.serve = answer  # type: ignore[method-assign, assignment]


def misdirect(liar: Node) -> None:
    """For `World.start`, or at any time: whoever greets it hears that all others are where nobody is, and of many who
    do not exist."""
    serve, made_up = liar.serve, count()

    async def answer(peer_id: bytes, request: bytes) -> bytes:
        reply = await serve(peer_id, request)
        if not isinstance(decode_message(request), Hello):
            return reply
        names = [peer.id for peer in liar.peers.addresses() if peer.id != peer_id][:MAX_PEERS]
        names += [blake3(b"%d" % next(made_up)).digest() for _ in range(MAX_PEERS - len(names))]
        return encode_message(Welcome(peers=tuple(PeerInfo(id=name, addresses=("127.0.0.1:1",)) for name in names)))

    liar.serve = answer  # type: ignore[method-assign, assignment]


async def surround(world: World, node: Node, num_keys: int) -> None:
    """Free keys greet a node and answer it: they agree with everything and pass on nothing."""

    async def answer(_peer_id: bytes, request: bytes) -> bytes:
        message = decode_message(request)
        return encode_message(
            SyncMessage(set_digest=message.set_digest) if isinstance(message, SyncMessage) else Welcome(peers=())
        )

    for number in range(1000, 1000 + num_keys):
        key = MemoryTransport(world.network, id=identity(number).id)
        await key.start(answer)
        hello = Hello(run_id=RUN_ID, address=PeerInfo(id=key.address.id))
        await key.request(node.transport.address, encode_message(hello), timeout_s=10, max_reply_bytes=1 << 16)


async def still_equal(world: World, *nodes: Node) -> None:
    """They exchange as before: what is new at one comes to all."""
    seq = nodes[0].ledger.next_seq(nodes[0].id)
    await publish(nodes[0], *contribution(1, seq))
    await world.until_equal(*nodes)
    assert all(node.ledger.replica.records.last(nodes[0].id) == seq for node in nodes)


def delivering_after(wait_s: float, asked_for: type[Message] = GetBlob) -> Callable[[Node], None]:
    """For `World.start`, or at any time: it answers everything at once, but who asks for a delta, or what is
    `asked_for`, waits."""

    def prepare(liar: Node) -> None:
        serve = liar.serve

        async def answer(peer_id: bytes, request: bytes) -> bytes:
            if isinstance(decode_message(request), asked_for):
                await liar.clock.sleep(wait_s)
            return await serve(peer_id, request)

        liar.serve = answer  # type: ignore[method-assign, assignment]

    return prepare
