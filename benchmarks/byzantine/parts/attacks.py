"""Attacks by run members. Each attack patches one behavior of a real node, which otherwise follows the protocol.

Attackers send messages of the same size and frequency as honest nodes. Sending more would cost an attacker as much as
it costs its victims.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence

import msgspec
import numpy as np

from spikemesh.codec import GetBlob, Hello, Message, decode_message, encode_message, sign_record
from spikemesh.crdt import Accumulator, Record, Replica, SyncMessage
from spikemesh.crdt.records import ContextEntry
from spikemesh.crdt.sync import LogSummary
from spikemesh.errors import InvalidData, PeerUnreachable
from spikemesh.node import Node, call_peer
from spikemesh.sim.fixtures import make_contribution

Attack = Callable[[Node], None]
"""A function that makes a node malicious. It must be called before the node starts."""

NUM_FAKES = 8
"""The number of fake log summaries or records in one message."""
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


def invent_authors(node: Node) -> None:
    """Make the node advertise records of new fake authors in every reply, and never send them."""
    num_invented = 0

    async def answer(_request: Message, reply: Callable[[], Awaitable[bytes]]) -> bytes:
        nonlocal num_invented
        message = decode_message(data := await reply())
        if not isinstance(message, SyncMessage):
            return data
        fake_ids = range(num_invented, num_invented + NUM_FAKES)
        num_invented += NUM_FAKES
        summaries = (LogSummary(ContextEntry(node.id[:24] + n.to_bytes(8, "big"), 1), bytes(32)) for n in fake_ids)
        table = {summary.coverage.author: summary for summary in (*message.summaries, *summaries)}
        return encode_message(
            msgspec.structs.replace(message, summaries=tuple(table[author] for author in sorted(table)))
        )

    _intercept_requests(node, answer)


def corrupt_accumulator(node: Node) -> None:
    """Give the node a wrong accumulator for its record set."""
    records, accumulator = node.ledger.replica.records, node.ledger.replica.accumulator
    values = [np.full(len(chunk.values), 777_777_777, "<i8").tobytes() for chunk in accumulator.chunks]
    node.ledger.replica = Replica(records, Accumulator.from_bytes(accumulator.num_coordinates, values))


def flood_records(node: Node) -> None:
    """Make the node keep signing contributions whose deltas never arrive, and send real records only after those."""
    withhold_deltas(node)
    pending, has_pending, run = list[Record](), asyncio.Event(), node.run

    def announce(records: Sequence[Record]) -> None:
        pending.extend(records)
        has_pending.set()

    async def flood() -> None:
        seq = node.ledger.next_seq(node.id)
        async with asyncio.TaskGroup() as tasks:
            while True:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(PERIOD_S):
                        await has_pending.wait()
                has_pending.clear()
                fakes = forge_contributions(node, seq, NUM_FAKES)
                seq += len(fakes)
                for peer in node.peers.choose(FANOUT):
                    tasks.create_task(push_records(node, peer.address.id, *fakes, *pending))
                pending.clear()

    async def run_and_flood() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(run())
            group.create_task(flood())

    node.gossip.announce, node.run = announce, run_and_flood  # type: ignore[method-assign]


ATTACKS: tuple[Attack, ...] = (ignore_requests, withhold_deltas, invent_authors, corrupt_accumulator, flood_records)


def forge_contributions(node: Node, first_seq: int, count: int) -> list[Record]:
    """Return validly signed contributions whose deltas do not exist."""
    identity = node.context.identity
    records = []
    for seq in range(first_seq, first_seq + count):
        honest, _ = make_contribution(0, seq, delta=b"never sent %d" % seq + identity.id)
        records.append(sign_record(msgspec.structs.replace(honest.body, author=identity.id), identity.private_key))
    return records


async def push_records(node: Node, peer_id: bytes, *records: Record) -> None:
    """Push records to a peer without being asked, as gossip does."""
    message = SyncMessage(set_digest=bytes(32), records=tuple(record.wire for record in records))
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
