"""Measure the disk space and memory that a node uses after an hour of flooding from new keys, in virtual time."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import random
import tempfile
import tracemalloc
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

from blake3 import blake3

from benchmarks.common.report import Report
from spikemesh.codec import (
    BlobPart,
    GetBlob,
    Hello,
    Message,
    PeerInfo,
    Refusal,
    Welcome,
    decode_message,
    encode_message,
)
from spikemesh.codec.messages import MAX_SYNC_AUTHORS, MAX_SYNC_EXTRAS, MAX_SYNC_RECORDS
from spikemesh.codec.records import MAX_RECORD_BYTES
from spikemesh.crdt import ContextEntry, SyncMessage
from spikemesh.crdt.orset import MAX_RECORDS_PER_SEQ
from spikemesh.crdt.sync import LogSummary
from spikemesh.errors import PeerUnreachable
from spikemesh.node import Ledger, Node
from spikemesh.node.admission import MAX_REJECTED
from spikemesh.node.backends.gossip import MAX_SYNC_STATES
from spikemesh.node.clock import run_inline
from spikemesh.sim import Links, NetworkConditions, VirtualClock, run_in_virtual_time
from spikemesh.sim.fixtures import GENESIS, RUN_ID, THETA0, make_contribution, make_delta, make_identity, peer_id
from spikemesh.sim.links import Network, SimulatedTransport
from spikemesh.store import Store
from spikemesh.transport import PeerAddress

MINUTES = 60
"""The duration. Every minute, a new attacker connects, floods the node, and stays connected."""
SATURATION_MINUTE = 40
"""The minute by which all of the node's bounded caches are full."""
FIRST_KEY = 10
NUM_WITHHELD = 1000
NUM_CONFLICTING = 60
"""The number of conflicting records that an attacker signs with one sequence number."""
OTHER_BYTES = 4 << 20
"""The allowance for the other bounded structures in docs/design/limits.md that this flood fills."""
DELTA = make_delta(0)
FAKE_DIGEST = bytes(32)


def measure_memory() -> Counter[str]:
    """Return Python's allocations by source file, excluding the simulated network and this benchmark."""
    gc.collect()
    files = tracemalloc.take_snapshot().statistics("filename")
    allocations = Counter({Path(file.traceback[0].filename).name: file.size for file in files})
    for excluded in ("links.py", Path(__file__).name):
        del allocations[excluded]
    return allocations


async def simulate_hour(folder: Path, *, is_flooded: bool) -> list[Counter[str]]:
    """Run a node that publishes every minute. Return its memory use at `SATURATION_MINUTE` and at the end."""
    network = Network(links=Links(NetworkConditions()), rng=random.Random(0), observer=lambda *_: None)
    samples, attackers = list[Counter[str]](), list[SimulatedTransport]()
    async with _run_node(folder, network) as node:
        for minute in range(1, MINUTES + 1):
            record, delta = make_contribution(0, minute)
            await node.publish(record, {blake3(delta).digest(): delta})
            if is_flooded:
                attackers.append(SimulatedTransport(network, id=peer_id(FIRST_KEY + minute)))
                await attackers[-1].start(_answer)
                for message in generate_flood(FIRST_KEY + minute):
                    await _send(attackers[-1], node, message)
            await asyncio.sleep(60 * minute - asyncio.get_running_loop().time())
            if minute in (SATURATION_MINUTE, MINUTES):
                await asyncio.gather(*(_send(attacker, node, make_fake_summaries()) for attacker in attackers))
                samples.append(measure_memory())
        for attacker in attackers:
            await attacker.close()
    return samples


@contextlib.asynccontextmanager
async def _run_node(folder: Path, network: Network) -> AsyncIterator[Node]:
    with Store.open(folder) as store:
        transport = SimulatedTransport(network, id=peer_id(0))
        node = Node(
            identity=make_identity(0),
            ledger=Ledger.open(store, GENESIS, RUN_ID, THETA0),
            transport=transport,
            clock=VirtualClock(),
            rng=random.Random(0),
            offload=run_inline,
        )
        await transport.start(node.handler)
        running = asyncio.ensure_future(node.run())
        yield node
        running.cancel()
        await transport.close()


def generate_flood(key: int) -> Iterator[Message]:
    """Yield large messages of every kind that a node might store. Junk is last, as it gets the sender blocked."""
    yield Hello(run_id=RUN_ID, address=PeerInfo(id=peer_id(key)))
    withheld = (make_contribution(key, seq, delta=b"%d %d" % (key, seq))[0].wire for seq in range(2, 2 + NUM_WITHHELD))
    yield SyncMessage(set_digest=FAKE_DIGEST, records=tuple(withheld))
    conflicting = [make_contribution(key, 1, delta=DELTA, weight=weight)[0] for weight in range(1, 1 + NUM_CONFLICTING)]
    for record in sorted(conflicting, key=lambda record: record.id, reverse=True):
        yield SyncMessage(set_digest=FAKE_DIGEST, records=(record.wire,))
    yield SyncMessage(set_digest=FAKE_DIGEST, records=tuple(b"junk %d %d" % (key, n) for n in range(MAX_SYNC_RECORDS)))


def make_fake_summaries() -> Message:
    """Return a message with the maximum number of fake log summaries and sequence numbers."""
    numbers = tuple(range(3, 3 + 2 * (MAX_SYNC_EXTRAS // MAX_SYNC_AUTHORS), 2))
    authors = (n.to_bytes(32, "big") for n in range(MAX_SYNC_AUTHORS))
    return SyncMessage(
        set_digest=FAKE_DIGEST, summaries=tuple(LogSummary(ContextEntry(a, 1, numbers), FAKE_DIGEST) for a in authors)
    )


async def _send(attacker: SimulatedTransport, node: Node, message: Message) -> None:
    with contextlib.suppress(PeerUnreachable):
        await attacker.request(
            PeerAddress(id=node.id), encode_message(message), timeout_s=10.0, max_reply_bytes=1 << 23
        )


async def _answer(_peer: bytes, request: bytes) -> bytes:
    """Answer as an attacker that serves one delta and withholds all others."""
    match decode_message(request):
        case GetBlob(hash=blob_hash) if blob_hash != blake3(DELTA).digest():
            return await asyncio.get_running_loop().create_future()
        case GetBlob():
            return encode_message(BlobPart(data=DELTA, total_bytes=len(DELTA)))
        case Hello():
            return encode_message(Welcome(peers=()))
    return encode_message(Refusal(reason="busy", text=""))


def compute_memory_bound() -> int:
    """Return the memory that docs/design/limits.md allows for sync states, rejected records and the rest."""

    def measure_allocation(make: Callable[[], object]) -> int:
        before, _ = tracemalloc.get_traced_memory()
        value = make()
        after, _ = tracemalloc.get_traced_memory()
        assert value
        return after - before

    encoded = encode_message(make_fake_summaries())
    sync_state_bytes = measure_allocation(lambda: (decode_message(encoded), dict.fromkeys(range(MAX_SYNC_AUTHORS))))
    rejected_bytes = measure_allocation(
        lambda: OrderedDict.fromkeys(blake3(b"%d" % n).digest() for n in range(MAX_REJECTED))
    )
    return MAX_SYNC_STATES * sync_state_bytes + rejected_bytes + OTHER_BYTES


def measure(report: Report) -> None:
    with tempfile.TemporaryDirectory() as name:
        folders = [Path(name) / "baseline", Path(name) / "flooded"]
        tracemalloc.start()
        bound_bytes = compute_memory_bound()
        _, baseline = run_in_virtual_time(simulate_hour(folders[0], is_flooded=False))
        saturated, final = run_in_virtual_time(simulate_hour(folders[1], is_flooded=True))
        tracemalloc.stop()
        baseline_disk, flooded_disk = (
            sum(path.stat().st_size for path in f.rglob("*") if path.is_file()) for f in folders
        )
    report.at_most(
        "flood.disk",
        (flooded_disk - baseline_disk) / MINUTES,
        "bytes per key",
        target=MAX_RECORDS_PER_SEQ * MAX_RECORD_BYTES,
        note=f"{NUM_CONFLICTING} conflicting records, {NUM_WITHHELD} without deltas, {MAX_SYNC_RECORDS} invalid",
    )
    increase = final - baseline
    report.at_most(
        "flood.memory",
        increase.total() / 1e6,
        "MB",
        target=bound_bytes / 1e6,
        note="the bound from docs/design/limits.md",
    )
    growth = final.total() / saturated.total()
    report.at_most(
        "flood.growth", growth, "times", target=1.05, note=f"relative to the memory after {SATURATION_MINUTE} minutes"
    )
    for file, num_bytes in increase.most_common(3):
        report.record(f"flood.memory.{file}", num_bytes / 1e6, "MB", note="increase over an hour without flooding")
