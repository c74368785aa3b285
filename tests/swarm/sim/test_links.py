"""The simulated network injects the configured faults, and the in-memory store behaves like the real one."""

from __future__ import annotations

import asyncio
import contextlib
import random
from pathlib import Path

import pytest

from spikemesh.errors import BlobMissing, PeerUnreachable
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.store import Store
from spikemesh.swarm.transport import PeerAddress
from testbed.sealing import get_visible
from testbed.simulator import Links, NetworkConditions
from testbed.simulator.disk import MemoryStore
from testbed.simulator.fixtures import GENESIS, RUN_ID, THETA0, make_update
from testbed.simulator.links import Network, SimulatedTransport

A = bytes([1]) * 32
B = bytes([2]) * 32


async def send_requests(links: Links, num_requests: int, timeout_s: float = 1.0) -> tuple[int, int]:
    """Send `num_requests` requests from A to B. Return how many B received and how many replies A received."""
    arrived: list[bytes] = []

    async def handler(_peer: bytes, request: bytes) -> bytes:
        arrived.append(request)
        return request

    network = Network(links=links, rng=random.Random(1), observer=lambda *_: None)
    answered = 0
    a, b = (SimulatedTransport(network, id=peer) for peer in (A, B))
    await a.start(handler)
    await b.start(handler)
    for number in range(num_requests):
        with contextlib.suppress(PeerUnreachable):
            await a.request(PeerAddress(id=B), b"%d" % number, timeout_s=timeout_s, max_reply_bytes=9)
            answered += 1
    await asyncio.sleep(10.0)
    await a.close()
    await b.close()
    return len(arrived), answered


async def test_duplicated_request_arrives_twice() -> None:
    assert await send_requests(Links(NetworkConditions(duplication=1.0)), 50) == (100, 50)


async def test_30_percent_loss_fails_half_of_the_requests() -> None:
    arrived, answered = await send_requests(Links(NetworkConditions(loss=0.3)), 1000)
    assert 650 < arrived < 750 and 440 < answered < 540


async def test_lost_request_is_retransmitted_until_the_timeout() -> None:
    arrived, answered = await send_requests(Links(NetworkConditions(loss=0.3)), 1000, timeout_s=10.0)
    assert arrived > 1000 and 830 < answered < 910  # Each of the three attempts fails half of the time.


async def test_partition_drops_both_directions_and_mute_drops_one() -> None:
    links = Links(NetworkConditions())
    links.partition([A], [B])
    assert await send_requests(links, 3) == (0, 0)
    links.heal()
    links.muted.add(B)
    assert await send_requests(links, 3) == (3, 0)
    links.heal()
    assert await send_requests(links, 3) == (3, 3)


def test_memory_store_matches_the_disk_store(tmp_path: Path) -> None:
    pairs = [make_update(signer, seq) for signer in (1, 2) for seq in range(1, 12)]
    with Store.open(tmp_path) as on_disk:
        stores = (on_disk, MemoryStore())
        for store in stores:
            ledger = Ledger(store, GENESIS, RUN_ID, THETA0)
            for record, delta in pairs:
                ledger.insert([record], {record.body.delta_hash: delta})
            kept = store.records()[:2:-1]
            store.replace_records(kept, {"key": b"value"})
            store.add_records(record.wire for record, _ in pairs)
            assert store.records() == [*kept, *(record.wire for record, _ in pairs[:3])]
            assert (store.get_value("key"), store.get_value("other")) == (b"value", None)
        first, second = (Ledger(store, GENESIS, RUN_ID, THETA0).replica for store in stores)
        assert first == second
        for store in stores:
            blob = pairs[0][1]
            assert store.blobs.has(get_visible(first.records)[pairs[0][0].id].delta_hash)
            assert store.blobs.read_range(pairs[0][0].body.delta_hash, 5, 9) == blob[5:14]
            assert store.blobs.total_bytes == sum(len(delta) for _, delta in pairs)
            with pytest.raises(BlobMissing):
                store.blobs.get(bytes(32))
            with pytest.raises(ValueError, match="hash"):
                store.blobs.put_verified(bytes(32), b"x")
