"""Measure how long the worst message that a peer may send blocks a node's event loop.

The node has 5,000 unsealed contributions and uses its real threads. For each kind of request, it receives the
largest or slowest message that the codec accepts, five times. The result is the longest gap between two iterations of
the loop, up to one second after the reply, so it includes deferred work. Other programs that occupy the CPU lengthen
the gaps too.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

from blake3 import blake3

from benchmarks.common.report import Report, Spread
from spikemesh.codec import MAX_PART_BYTES, GetBlob, GetGenesis, GetPartHashes, Hello, Message, PeerInfo, encode_message
from spikemesh.codec.manifests import MAX_MANIFEST_BYTES
from spikemesh.codec.messages import MAX_ADDRESSES
from spikemesh.codec.records import MAX_RECORD_BYTES
from spikemesh.crdt import Head, Rank, Record, SyncMessage
from spikemesh.crdt.sync import FINGERPRINT_BYTES, MAX_LISTED_IDS, MAX_RANGES, MAX_RECORDS
from spikemesh.node import Ledger, Node
from spikemesh.node.clock import SystemClock
from tests.support.sim.disk import MemoryStore
from tests.support.sim.fixtures import GENESIS, RUN_ID, THETA0, make_contribution, make_identity, peer_id
from tests.support.sim.links import Links, Network, NetworkConditions, SimulatedTransport

VICTIM, ATTACKER = 1, 2
NUM_AUTHORS, RECORDS_PER_AUTHOR = 50, 100
REPETITIONS = 5
WATCH_AFTER_S = 1.0
FAKE_DIGEST = bytes(32)
LARGE_BLOB = bytes(64 << 20)


def make_sync(**fields: Any) -> SyncMessage:
    rank = Head.initial(GENESIS, RUN_ID).rank
    return SyncMessage(**{"rank": rank, "set_digest": FAKE_DIGEST, "accumulator_digest": FAKE_DIGEST} | fields)


def generate_messages(repetition: int) -> Iterator[tuple[str, str, Message]]:
    """Yield the name, a description and the worst message of each kind. The records differ in every repetition."""
    valid = tuple(make_contribution(1000 + repetition, 1 + n)[0].wire for n in range(MAX_RECORDS))
    yield "sync.records", f"{MAX_RECORDS} valid records", make_sync(records=valid)
    junk = tuple(blake3(b"%d %d" % (repetition, n)).digest(MAX_RECORD_BYTES) for n in range(MAX_RECORDS))
    yield "sync.junk", f"{MAX_RECORDS} invalid records", make_sync(records=junk)
    prefixes = [f"{n:02x}" for n in range(MAX_RANGES)]
    fingerprints = dict.fromkeys(prefixes, bytes(FINGERPRINT_BYTES))
    yield "sync.fingerprints", f"{MAX_RANGES} wrong fingerprints", make_sync(fingerprints=fingerprints)
    id_lists = dict.fromkeys(prefixes, (FAKE_DIGEST,) * MAX_LISTED_IDS)
    yield "sync.id_lists", f"{MAX_RANGES} full lists of unknown ids", make_sync(id_lists=id_lists)
    forged = make_sync(rank=Rank(1, 1, FAKE_DIGEST), manifest=b"\1" * MAX_MANIFEST_BYTES)
    yield "sync.manifest", "the largest manifest, with a wrong signature", forged
    yield "get_blob", "the largest part", GetBlob(hash=blake3(LARGE_BLOB).digest(), offset=0, length=MAX_PART_BYTES)
    yield "get_part_hashes", "a blob of 64 MB", GetPartHashes(hash=blake3(LARGE_BLOB).digest())
    addresses = tuple(f"127.0.0.1:{1 + n}" for n in range(MAX_ADDRESSES))
    yield (
        "hello",
        "the maximum number of addresses",
        Hello(run_id=RUN_ID, address=PeerInfo(id=peer_id(ATTACKER), addresses=addresses)),
    )
    yield "get_genesis", "", GetGenesis(run_id=RUN_ID)


@contextlib.asynccontextmanager
async def run_node() -> AsyncIterator[Node]:
    """Run a node that has a long tail and one large blob."""
    ledger = Ledger(MemoryStore(), GENESIS, RUN_ID, THETA0)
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


async def measure_stall(node: Node, sender: int, message: Message) -> float:
    await node.handler(peer_id(sender), encode_message(Hello(run_id=RUN_ID, address=PeerInfo(id=peer_id(sender)))))
    data, longest_s, last_s = encode_message(message), 0.0, time.perf_counter()

    async def watch() -> None:
        nonlocal longest_s, last_s
        while True:
            await asyncio.sleep(0.0005)
            now_s = time.perf_counter()
            longest_s, last_s = max(longest_s, now_s - last_s), now_s

    watcher = asyncio.ensure_future(watch())
    await node.handler(peer_id(sender), data)
    await asyncio.sleep(WATCH_AFTER_S)
    watcher.cancel()
    return longest_s


async def _measure(report: Report) -> None:
    stalls: dict[tuple[str, str], list[float]] = {}
    new_keys = itertools.count(2000)
    async with run_node() as node:
        for repetition in range(REPETITIONS):
            for name, description, message in generate_messages(repetition):
                # Invalid data gets its sender ignored, so each sync message comes from a new key.
                sender = next(new_keys) if isinstance(message, SyncMessage) else ATTACKER
                stalls.setdefault((name, description), []).append(1000 * await measure_stall(node, sender, message))
    for (name, description), values in stalls.items():
        spread = Spread.from_values(values)
        report.at_most(f"stall.{name}", spread.median, "ms", target=50.0, note=description or "a fixed-size request")


def measure(report: Report) -> None:
    asyncio.run(_measure(report))
