"""Attacks by run members. Each attack patches one behavior of a real node, which otherwise follows the protocol.

Attackers send messages of the same size and frequency as honest nodes. Sending more would cost an attacker as much as
it costs its victims.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Sequence

import msgspec
import numpy as np

from spikemesh.errors import InvalidData, PeerUnreachable
from spikemesh.swarm.codec import GetBlob, Hello, Message, decode_message, encode_message, sign_record
from spikemesh.swarm.crdt import Accumulator, ArrayChunk, Record, Replica, SyncMessage, make_push
from spikemesh.swarm.node import Node, call_peer
from tests.support.sim.fixtures import make_update

Attack = Callable[[Node], None]
"""A function that makes a node malicious. It must be called before the node starts."""

NUM_FAKES = 8
"""The number of fake ids or records in one message."""
FANOUT = 3
PERIOD_S = 2.0


def ignore_requests(node: Node) -> None:
    """Make the node accept greetings, but never answer any other request."""

    async def answer(request: Message, reply: Callable[[], Awaitable[bytes]]) -> bytes:
        return await reply() if isinstance(request, Hello) else await _wait_forever()

    _intercept_requests(node, answer)


def withhold_deltas(node: Node) -> None:
    """Make the node announce all records, but never send a delta."""

    async def answer(request: Message, reply: Callable[[], Awaitable[bytes]]) -> bytes:
        return await _wait_forever() if isinstance(request, GetBlob) else await reply()

    _intercept_requests(node, answer)


def invent_records(node: Node) -> None:
    """Make the node list the ids of new fake records in every reply, and never send them."""
    numbers = itertools.count()

    async def answer(_request: Message, reply: Callable[[], Awaitable[bytes]]) -> bytes:
        message = decode_message(data := await reply())
        if not isinstance(message, SyncMessage):
            return data
        fake_ids = tuple(node.id[:24] + next(numbers).to_bytes(8, "big") for _ in range(NUM_FAKES))
        return encode_message(msgspec.structs.replace(message, set_digest=bytes(32), id_lists={"": fake_ids}))

    _intercept_requests(node, answer)


def corrupt_accumulator(node: Node) -> None:
    """Give the node a wrong accumulator for its record set."""
    records, accumulator = node.ledger.replica.records, node.ledger.replica.accumulator
    chunks = tuple(ArrayChunk(np.full_like(chunk.values, 777_777_777)) for chunk in accumulator.chunks)
    node.ledger.replica = Replica(records, Accumulator(accumulator.num_coordinates, chunks))


def flood_records(node: Node) -> None:
    """Make the node keep signing updates whose deltas never arrive, and send real records only after those."""
    withhold_deltas(node)
    pending, has_pending, run = list[Record](), asyncio.Event(), node.run

    def announce(records: Sequence[Record]) -> None:
        pending.extend(records)
        has_pending.set()

    async def flood() -> None:
        seq = 2
        async with asyncio.TaskGroup() as tasks:
            while True:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(PERIOD_S):
                        await has_pending.wait()
                has_pending.clear()
                fakes = forge_updates(node, seq, NUM_FAKES)
                seq += len(fakes)
                for peer in node.peers.choose(FANOUT):
                    tasks.create_task(push_records(node, peer.address.id, *fakes, *pending))
                pending.clear()

    async def run_and_flood() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(run())
            group.create_task(flood())

    node.gossip.announce, node.run = announce, run_and_flood  # type: ignore[method-assign]


ATTACKS: tuple[Attack, ...] = (ignore_requests, withhold_deltas, invent_records, corrupt_accumulator, flood_records)


def forge_updates(node: Node, first_seq: int, count: int) -> list[Record]:
    """Return validly signed updates whose deltas do not exist."""
    identity = node.context.identity
    records = []
    for seq in range(first_seq, first_seq + count):
        honest, _ = make_update(0, seq, delta=b"never sent %d" % seq + identity.id)
        body = msgspec.structs.replace(honest.body, signer=identity.id, proof=node.context.proof)
        records.append(sign_record(body, identity.private_key))
    return records


async def push_records(node: Node, peer_id: bytes, *records: Record) -> None:
    """Push records to a peer without being asked, as gossip does."""
    message = make_push(node.ledger.replica, records)
    peer = node.peers.get(peer_id)
    with contextlib.suppress(PeerUnreachable, InvalidData):
        if peer is not None and (peer.is_reachable or await node.gossip.greet(peer.address)):
            await call_peer(node.transport, peer.address, message, SyncMessage)


def _intercept_requests(
    node: Node, answer: Callable[[Message, Callable[[], Awaitable[bytes]]], Awaitable[bytes]]
) -> None:
    """Route the node's requests through `answer(request, reply)`, where `await reply()` gives the honest reply."""
    serve = node.handler

    async def handle(peer_id: bytes, request: bytes) -> bytes:
        return await answer(decode_message(request), lambda: serve(peer_id, request))

    node.handler = handle  # type: ignore[method-assign, assignment]


async def _wait_forever() -> bytes:
    return await asyncio.get_running_loop().create_future()
