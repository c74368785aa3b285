"""What an hour of flood by one free key after the other leaves on a node's disk and in its memory. Time is virtual."""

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
"""In each a new key comes, floods and stays."""
MIDDLE = 40
"""By then every bound is reached."""
FIRST_KEY = 10
NUM_WITHHELD = 1000
NUM_UNDER_ONE = 60
REST_BYTES = 4 << 20
"""For everything else in limits.md that this flood fills."""
DELTA = make_delta(0)
NOBODY = bytes(32)


def memory_bytes() -> Counter[str]:
    """What Python has allocated, by file: all but what the simulation and this benchmark hold."""
    gc.collect()
    files = tracemalloc.take_snapshot().statistics("filename")
    held = Counter({Path(file.traceback[0].filename).name: file.size for file in files})
    for others in ("links.py", Path(__file__).name):
        del held[others]
    return held


async def hour(folder: Path, *, is_flooded: bool) -> list[Counter[str]]:
    """Of memory, what a node that goes on publishing holds at `MIDDLE` and after an hour."""
    network = Network(links=Links(NetworkConditions()), rng=random.Random(0), observer=lambda *_: None)
    held, keys = list[Counter[str]](), list[SimulatedTransport]()
    async with _opened(folder, network) as node:
        for minute in range(1, MINUTES + 1):
            record, delta = make_contribution(0, minute)
            await node.publish(record, {blake3(delta).digest(): delta})
            if is_flooded:
                keys.append(SimulatedTransport(network, id=peer_id(FIRST_KEY + minute)))
                await keys[-1].start(_answer)
                for message in flood(FIRST_KEY + minute):
                    await _say(keys[-1], node, message)
            await asyncio.sleep(60 * minute - asyncio.get_running_loop().time())
            if minute in (MIDDLE, MINUTES):
                await asyncio.gather(*(_say(key, node, made_up_rows()) for key in keys))
                held.append(memory_bytes())
        for key in keys:
            await key.close()
    return held


@contextlib.asynccontextmanager
async def _opened(folder: Path, network: Network) -> AsyncIterator[Node]:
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


def flood(key: int) -> Iterator[Message]:
    """Everything that might be kept, in long messages. After junk nothing is taken from it for a while."""
    yield Hello(run_id=RUN_ID, address=PeerInfo(id=peer_id(key)))
    withheld = (make_contribution(key, seq, delta=b"%d %d" % (key, seq))[0].wire for seq in range(2, 2 + NUM_WITHHELD))
    yield SyncMessage(set_digest=NOBODY, records=tuple(withheld))
    under_one = [make_contribution(key, 1, delta=DELTA, weight=weight)[0] for weight in range(1, 1 + NUM_UNDER_ONE)]
    for record in sorted(under_one, key=lambda record: record.id, reverse=True):
        yield SyncMessage(set_digest=NOBODY, records=(record.wire,))
    yield SyncMessage(set_digest=NOBODY, records=tuple(b"junk %d %d" % (key, n) for n in range(MAX_SYNC_RECORDS)))


def made_up_rows() -> Message:
    """As many as a message holds, of as many numbers."""
    numbers = tuple(range(3, 3 + 2 * (MAX_SYNC_EXTRAS // MAX_SYNC_AUTHORS), 2))
    authors = (n.to_bytes(32, "big") for n in range(MAX_SYNC_AUTHORS))
    return SyncMessage(set_digest=NOBODY, summaries=tuple(LogSummary(ContextEntry(a, 1, numbers), NOBODY) for a in authors))


async def _say(key: SimulatedTransport, node: Node, message: Message) -> None:
    with contextlib.suppress(PeerUnreachable):
        await key.request(PeerAddress(id=node.id), encode_message(message), timeout_s=10.0, max_reply_bytes=1 << 23)


async def _answer(_peer: bytes, request: bytes) -> bytes:
    """Has one delta, and withholds all others."""
    match decode_message(request):
        case GetBlob(hash=wanted) if wanted != blake3(DELTA).digest():
            return await asyncio.get_running_loop().create_future()
        case GetBlob():
            return encode_message(BlobPart(data=DELTA, total_bytes=len(DELTA)))
        case Hello():
            return encode_message(Welcome(peers=()))
    return encode_message(Refusal(reason="busy", text=""))


def allowed_bytes() -> int:
    """Of memory for what peers said and for what was refused, at the bounds of limits.md, and a little for the rest."""

    def needed(make: Callable[[], object]) -> int:
        before, _ = tracemalloc.get_traced_memory()
        made = make()
        after, _ = tracemalloc.get_traced_memory()
        assert made
        return after - before

    told = encode_message(made_up_rows())
    a_talk = needed(lambda: (decode_message(told), dict.fromkeys(range(MAX_SYNC_AUTHORS))))
    refused = needed(lambda: OrderedDict.fromkeys(blake3(b"%d" % n).digest() for n in range(MAX_REJECTED)))
    return MAX_SYNC_STATES * a_talk + refused + REST_BYTES


def measure(report: Report) -> None:
    with tempfile.TemporaryDirectory() as name:
        folders = [Path(name) / "calm", Path(name) / "flooded"]
        tracemalloc.start()
        bar_bytes = allowed_bytes()
        _, calm = run_in_virtual_time(hour(folders[0], is_flooded=False))
        middle, full = run_in_virtual_time(hour(folders[1], is_flooded=True))
        tracemalloc.stop()
        was, is_now = (sum(path.stat().st_size for path in f.rglob("*") if path.is_file()) for f in folders)
    report.at_most(
        "flood.disk",
        (is_now - was) / MINUTES,
        "bytes per key",
        target=MAX_RECORDS_PER_SEQ * MAX_RECORD_BYTES,
        note=f"{NUM_UNDER_ONE} records for one number, {NUM_WITHHELD} without deltas, {MAX_SYNC_RECORDS} of junk",
    )
    grown = full - calm
    report.at_most(
        "flood.memory", grown.total() / 1e6, "MB", target=bar_bytes / 1e6, note="what limits.md lets it remember"
    )
    growth = full.total() / middle.total()
    report.at_most("flood.growth", growth, "times", target=1.05, note=f"memory after {MIDDLE} minutes")
    for file, num_bytes in grown.most_common(3):
        report.record(f"flood.memory.{file}", num_bytes / 1e6, "MB", note="an hour without flood")
