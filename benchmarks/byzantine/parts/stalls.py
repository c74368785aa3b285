"""Measure how long the worst message that a peer may send blocks a node's event loop.

The node has a history of 5,000 contributions and uses its real threads. For each kind of request, it receives the
largest or slowest message that the codec accepts, five times. The result is the longest gap between two iterations of
the loop, up to one second after the reply, so it includes deferred work. Other programs that occupy the CPU lengthen
the gaps too.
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

VICTIM, ATTACKER = 1, 2
NUM_AUTHORS, RECORDS_PER_AUTHOR = 50, 100
REPETITIONS = 5
WATCH_AFTER_S = 1.0
FAKE_DIGEST = bytes(32)
LARGE_BLOB = bytes(64 << 20)


def make_sync(**fields: object) -> SyncMessage:
    return SyncMessage(set_digest=FAKE_DIGEST, **fields)  # type: ignore[arg-type]


def make_summary(author: int, extras: tuple[int, ...] = ()) -> LogSummary:
    return LogSummary(ContextEntry(author.to_bytes(32, "big"), 1, extras), FAKE_DIGEST)


def make_valid_records(first_author: int) -> tuple[bytes, ...]:
    """Return as many new valid records as fit in a message. Their deltas are not available."""
    wires, num_bytes = list[bytes](), 0
    for number in range(MAX_SYNC_RECORDS):
        wire = make_contribution(first_author + number // 1000, 1 + number % 1000)[0].wire
        num_bytes += len(wire)
        if num_bytes > MAX_SYNC_RECORDS_BYTES:
            break
        wires.append(wire)
    return tuple(wires)


def generate_messages(repetition: int) -> Iterator[tuple[str, str, Message]]:
    """Yield the name, a description and the worst message of each kind. The records differ in every repetition."""
    junk = tuple(blake3(b"%d %d" % (repetition, n)).digest() * 4 for n in range(MAX_SYNC_RECORDS_BYTES // 128))
    yield "sync.records", "a megabyte of valid records", make_sync(records=make_valid_records(1000 * (repetition + 1)))
    yield "sync.junk", "a megabyte of invalid records", make_sync(records=junk)
    yield (
        "sync.summaries",
        "log summaries of 16,384 authors",
        make_sync(summaries=tuple(map(make_summary, range(MAX_SYNC_AUTHORS)))),
    )
    numbers = tuple(range(3, 3 + 2 * MAX_SYNC_EXTRAS, 2))
    yield (
        "sync.extras",
        f"{MAX_SYNC_EXTRAS:,} sequence numbers of one author",
        make_sync(summaries=(make_summary(1, numbers),)),
    )
    yield (
        "sync.complete",
        "8,192 prefixes",
        make_sync(complete_prefixes=tuple(f"{n:04x}" for n in range(MAX_SYNC_PREFIXES))),
    )
    yield "get_blob", "the largest part", GetBlob(hash=blake3(LARGE_BLOB).digest(), offset=0, length=MAX_PART_BYTES)
    yield "get_part_hashes", "a blob of 64 MB", GetPartHashes(hash=blake3(LARGE_BLOB).digest())
    yield "get_snapshot", "5,000 records", GetSnapshot(run_id=RUN_ID)
    addresses = tuple(f"127.0.0.1:{1 + n}" for n in range(MAX_ADDRESSES))
    yield (
        "hello",
        "the maximum number of addresses",
        Hello(run_id=RUN_ID, address=PeerInfo(id=peer_id(ATTACKER), addresses=addresses)),
    )
    yield "get_genesis", "", GetGenesis(run_id=RUN_ID)
    yield "get_attestations", "", GetAttestations(set_digest=FAKE_DIGEST)


@contextlib.asynccontextmanager
async def run_node() -> AsyncIterator[Node]:
    """Run a node that has a long history and one large blob."""
    ledger = Ledger.open(MemoryStore(), GENESIS, RUN_ID, THETA0)
    history = [
        make_contribution(10 + author, seq) for author in range(NUM_AUTHORS) for seq in range(1, RECORDS_PER_AUTHOR + 1)
    ]
    records: list[Record] = [record for record, _ in history]
    ledger.insert(records, {blake3(delta).digest(): delta for _, delta in history})
    ledger.store.blobs.put_verified(blake3(LARGE_BLOB).digest(), LARGE_BLOB)
    network = Network(links=Links(NetworkConditions()), rng=random.Random(0), observer=lambda *_: None)
    transport = SimulatedTransport(network, id=peer_id(VICTIM))
    node = Node(
        identity=make_identity(VICTIM),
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


async def measure_stall(node: Node, message: Message) -> float:
    data, longest_s, last_s = encode_message(message), 0.0, time.perf_counter()

    async def watch() -> None:
        nonlocal longest_s, last_s
        while True:
            await asyncio.sleep(0.0005)
            now_s = time.perf_counter()
            longest_s, last_s = max(longest_s, now_s - last_s), now_s

    watcher = asyncio.ensure_future(watch())
    await node.handler(peer_id(ATTACKER), data)
    await asyncio.sleep(WATCH_AFTER_S)
    watcher.cancel()
    return longest_s


async def _measure(report: Report) -> None:
    stalls: dict[tuple[str, str], list[float]] = {}
    async with run_node() as node:
        await node.handler(
            peer_id(ATTACKER), encode_message(Hello(run_id=RUN_ID, address=PeerInfo(id=peer_id(ATTACKER))))
        )
        for repetition in range(REPETITIONS):
            for name, description, message in generate_messages(repetition):
                stalls.setdefault((name, description), []).append(1000 * await measure_stall(node, message))
    for (name, description), values in stalls.items():
        spread = Spread.from_values(values)
        report.at_most(f"stall.{name}", spread.median, "ms", target=50.0, note=description or "a fixed-size request")


def measure(report: Report) -> None:
    asyncio.run(_measure(report))
