"""Members of a run who speak the protocol well and lie: real nodes, each with one thing changed.

A lie is told in messages as long as honest ones, and as often. Who sends more than that costs others what it costs him.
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

Lie = Callable[[Node], None]
"""``lie(node)`` makes a node a liar, before it opens."""

NUM_MADE_UP = 8
"""Rows or records of one lie."""
NUM_TOLD = 3
PERIOD_S = 2.0


def silent(node: Node) -> None:
    """Welcomes everybody, and answers nothing else."""

    async def answer(request: Message, reply: Callable[[], Awaitable[bytes]]) -> bytes:
        return await reply() if isinstance(request, Hello) else await _never()

    _answering(node, answer)


def withholding(node: Node) -> None:
    """Tells of every record, and sends no delta."""

    async def answer(request: Message, reply: Callable[[], Awaitable[bytes]]) -> bytes:
        return await _never() if isinstance(request, GetBlob) else await reply()

    _answering(node, answer)


def inventing(node: Node) -> None:
    """Has records of authors whom nobody has ever heard of, others each time, and never sends them."""
    num_told = 0

    async def answer(_request: Message, reply: Callable[[], Awaitable[bytes]]) -> bytes:
        nonlocal num_told
        message = decode_message(data := await reply())
        if not isinstance(message, SyncMessage):
            return data
        made_up = range(num_told, num_told + NUM_MADE_UP)
        num_told += NUM_MADE_UP
        rows = (LogSummary(ContextEntry(node.id[:24] + n.to_bytes(8, "big"), 1), bytes(32)) for n in made_up)
        table = {row.coverage.author: row for row in (*message.summaries, *rows)}
        return encode_message(msgspec.structs.replace(message, summaries=tuple(table[author] for author in sorted(table))))

    _answering(node, answer)


def disagreeing(node: Node) -> None:
    """Holds another sum than everybody else for the same records."""
    records, true = node.ledger.replica.records, node.ledger.replica.accumulator
    values = [np.full(len(chunk.values), 777_777_777, "<i8").tobytes() for chunk in true.chunks]
    node.ledger.replica = Replica(records, Accumulator.from_bytes(true.num_coordinates, values))


def flooding(node: Node) -> None:
    """Signs contributions all the time whose deltas never come, and tells what is new only after some of these."""
    withholding(node)
    news, heard, run = list[Record](), asyncio.Event(), node.run

    def announce(records: Sequence[Record]) -> None:
        news.extend(records)
        heard.set()

    async def flood() -> None:
        seq = node.ledger.next_seq(node.id)
        async with asyncio.TaskGroup() as telling:
            while True:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(PERIOD_S):
                        await heard.wait()
                heard.clear()
                lies = never_sent(node, seq, NUM_MADE_UP)
                seq += len(lies)
                for peer in node.peers.choose(NUM_TOLD):
                    telling.create_task(tell(node, peer.address.id, *lies, *news))
                news.clear()

    async def run_and_flood() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(run())
            group.create_task(flood())

    node.gossip.announce, node.run = announce, run_and_flood  # type: ignore[method-assign]


LIES: tuple[Lie, ...] = (silent, withholding, inventing, disagreeing, flooding)


def never_sent(node: Node, first_seq: int, count: int) -> list[Record]:
    """Well signed contributions whose deltas nobody has."""
    identity = node.context.identity
    records = []
    for seq in range(first_seq, first_seq + count):
        honest, _ = make_contribution(0, seq, delta=b"never sent %d" % seq + identity.id)
        records.append(sign_record(msgspec.structs.replace(honest.body, author=identity.id), identity.private_key))
    return records


async def tell(node: Node, peer_id: bytes, *records: Record) -> None:
    """Of its own accord, as gossip does."""
    message = SyncMessage(set_digest=bytes(32), records=tuple(record.wire for record in records))
    peer = node.peers.get(peer_id)
    with contextlib.suppress(PeerUnreachable, InvalidData):
        if peer is not None and (peer.is_reachable or await node.gossip.greet(peer.address)):
            await call_peer(node.transport, peer.address, message, SyncMessage)


def _answering(node: Node, answer: Callable[[Message, Callable[[], Awaitable[bytes]]], Awaitable[bytes]]) -> None:
    """From now on `answer(request, reply)` decides on what is said; ``await reply()`` is the honest reply."""
    serve = node.handler

    async def lie(peer_id: bytes, request: bytes) -> bytes:
        return await answer(decode_message(request), lambda: serve(peer_id, request))

    node.handler = lie  # type: ignore[method-assign, assignment]


async def _never() -> bytes:
    return await asyncio.get_running_loop().create_future()
