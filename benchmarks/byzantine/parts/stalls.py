"""How long the event loop of a node stands still under the worst message that a peer may send.

One node with a history of 5,000 contributions, with its real threads; for each kind of request the largest or slowest
that the codec lets through, five times. The number is the longest time between two turns of the loop until a second
after the answer, so it holds what is done with the message afterwards too. Stands as long as other programs on this
machine hold the processor count as well.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import AsyncIterator, Iterator

from blake3 import blake3

from benchmarks.common.report import Report, Spread
from spikemesh.codec import (
    MAX_PART_BYTES,
    GetAttestations,
    GetBlob,
    GetGenesis,
    GetPartHashes,
    GetSnapshot,
    Hello,
    Message,
    PeerInfo,
    encode_message,
)
from spikemesh.codec.messages import (
    MAX_ADDRESSES,
    MAX_SYNC_AUTHORS,
    MAX_SYNC_EXTRAS,
    MAX_SYNC_PREFIXES,
    MAX_SYNC_RECORDS,
    MAX_SYNC_RECORDS_BYTES,
)
from spikemesh.crdt import Record, SyncMessage
from spikemesh.crdt.records import ContextEntry
from spikemesh.crdt.sync import LogSummary
from spikemesh.node import Ledger, Node
from spikemesh.node.clock import SystemClock
from spikemesh.sim.disk import MemoryStore
from spikemesh.sim.fixtures import GENESIS, RUN_ID, THETA0, make_contribution, make_identity, peer_id
from spikemesh.sim.links import Links, Network, NetworkConditions, SimulatedTransport

ME, LIAR = 1, 2
NUM_AUTHORS, NUM_EACH = 50, 100
TIMES = 5
AFTER_S = 1.0
NOBODY = bytes(32)
BIG = bytes(64 << 20)


def sync(**fields: object) -> SyncMessage:
    return SyncMessage(set_digest=NOBODY, **fields)  # type: ignore[arg-type]


def row(author: int, extras: tuple[int, ...] = ()) -> LogSummary:
    return LogSummary(ContextEntry(author.to_bytes(32, "big"), 1, extras), NOBODY)


def valid_records(first_author: int) -> tuple[bytes, ...]:
    """As many new ones as a message holds. Their deltas are nowhere."""
    wires, num_bytes = list[bytes](), 0
    for number in range(MAX_SYNC_RECORDS):
        wire = make_contribution(first_author + number // 1000, 1 + number % 1000)[0].wire
        num_bytes += len(wire)
        if num_bytes > MAX_SYNC_RECORDS_BYTES:
            break
        wires.append(wire)
    return tuple(wires)


def messages(turn: int) -> Iterator[tuple[str, str, Message]]:
    """Name, what is worst in it, and the message; another one in every turn."""
    junk = tuple(blake3(b"%d %d" % (turn, n)).digest() * 4 for n in range(MAX_SYNC_RECORDS_BYTES // 128))
    yield "sync.records", "a megabyte of valid records", sync(records=valid_records(1000 * (turn + 1)))
    yield "sync.junk", "a megabyte of records that are none", sync(records=junk)
    yield "sync.rows", "a row for each of 16,384 authors", sync(summaries=tuple(map(row, range(MAX_SYNC_AUTHORS))))
    numbers = tuple(range(3, 3 + 2 * MAX_SYNC_EXTRAS, 2))
    yield "sync.extras", f"{MAX_SYNC_EXTRAS:,} numbers of one author", sync(summaries=(row(1, numbers),))
    yield "sync.complete", "8,192 parts", sync(complete_prefixes=tuple(f"{n:04x}" for n in range(MAX_SYNC_PREFIXES)))
    yield "get_blob", "the largest part", GetBlob(hash=blake3(BIG).digest(), offset=0, length=MAX_PART_BYTES)
    yield "get_parts", "of a blob of 64 MB", GetPartHashes(hash=blake3(BIG).digest())
    yield "get_snapshot", "5,000 records", GetSnapshot(run_id=RUN_ID)
    addresses = tuple(f"127.0.0.1:{1 + n}" for n in range(MAX_ADDRESSES))
    yield "hello", "all addresses", Hello(run_id=RUN_ID, address=PeerInfo(id=peer_id(LIAR), addresses=addresses))
    yield "get_genesis", "", GetGenesis(run_id=RUN_ID)
    yield "vouch", "", GetAttestations(set_digest=NOBODY)


@contextlib.asynccontextmanager
async def opened() -> AsyncIterator[Node]:
    """The node, and whom it has met."""
    ledger = Ledger.open(MemoryStore(), GENESIS, RUN_ID, THETA0)
    history = [make_contribution(10 + author, seq) for author in range(NUM_AUTHORS) for seq in range(1, NUM_EACH + 1)]
    records: list[Record] = [record for record, _ in history]
    ledger.insert(records, {blake3(delta).digest(): delta for _, delta in history})
    ledger.store.blobs.put_verified(blake3(BIG).digest(), BIG)
    network = Network(links=Links(NetworkConditions()), rng=random.Random(0), observer=lambda *_: None)
    transport = SimulatedTransport(network, id=peer_id(ME))
    node = Node(
        identity=make_identity(ME),
        ledger=ledger,
        transport=transport,
        clock=SystemClock(),
        rng=random.Random(0),
    )
    await transport.start(node.handler)
    running = asyncio.ensure_future(node.run())
    yield node
    running.cancel()
    await transport.close()


async def longest_stand_s(node: Node, message: Message) -> float:
    data, longest_s, last_s = encode_message(message), 0.0, time.perf_counter()

    async def watch() -> None:
        nonlocal longest_s, last_s
        while True:
            await asyncio.sleep(0.0005)
            now_s = time.perf_counter()
            longest_s, last_s = max(longest_s, now_s - last_s), now_s

    watching = asyncio.ensure_future(watch())
    await node.handler(peer_id(LIAR), data)
    await asyncio.sleep(AFTER_S)
    watching.cancel()
    return longest_s


async def _measure(report: Report) -> None:
    stands: dict[tuple[str, str], list[float]] = {}
    async with opened() as node:
        await node.handler(peer_id(LIAR), encode_message(Hello(run_id=RUN_ID, address=PeerInfo(id=peer_id(LIAR)))))
        for turn in range(TIMES):
            for name, worst, message in messages(turn):
                stands.setdefault((name, worst), []).append(1000 * await longest_stand_s(node, message))
    for (name, worst), values in stands.items():
        spread = Spread.of(values)
        report.at_most(f"stand.{name}", spread.median, "ms", target=50.0, note=worst or "the loop's own turns")


def measure(report: Report) -> None:
    asyncio.run(_measure(report))
