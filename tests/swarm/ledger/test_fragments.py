"""A model that arrives in fragments costs a node no more than one that arrives whole."""

from __future__ import annotations

from collections import Counter

import numpy as np
import pytest
from msgspec.structs import replace

from spikemesh.swarm.codec import TOP_K, QuantizedDelta, encode_delta
from spikemesh.swarm.codec.chunks import encode_chunk
from spikemesh.swarm.crdt import WEIGHT_ONE, ArrayChunk, RecordSet, accumulator, replica
from spikemesh.swarm.crdt.moderation import AddSealer
from spikemesh.swarm.ledger import chunks
from spikemesh.swarm.ledger.chunks import ChunkPool
from spikemesh.swarm.ledger.ledger import compute_min_budget_bytes
from spikemesh.swarm.ledger.pins import MAX_SHRUNK_WEIGHT, _shrinks_updates
from spikemesh.swarm.roles.sealer import compute_seal_bytes
from spikemesh.utils.coordinates import CHUNK_COORDINATES, TensorSpec
from testbed.simulator.fixtures import GENESIS, make_aggregate_update, peer_id
from tests.swarm.crdt.builders import ADA, FOUNDER, merge
from tests.swarm.crdt.test_rounds import GUS, HAL, IDA, START, publish
from tests.swarm.node.mesh import Mesh

NUM_FRAGMENTS = 4
SIZE = NUM_FRAGMENTS * CHUNK_COORDINATES
TENSORS = (TensorSpec("w", (SIZE,), SIZE, False),)

pytestmark = pytest.mark.genesis(replace(GENESIS, is_public=True, num_fragments=NUM_FRAGMENTS, tensors=TENSORS))


async def publish_rounds(mesh: Mesh, num_rounds: int) -> None:
    """Let node 0 publish aggregates that change one chunk each."""
    node = mesh.nodes[0]
    start = len(node.ledger.records)
    for number in range(start, start + num_rounds * NUM_FRAGMENTS):
        fragment = number % NUM_FRAGMENTS
        indices = np.array([fragment * CHUNK_COORDINATES + number])
        values = np.array([0.01], np.float32)
        delta = encode_delta(QuantizedDelta.from_values(values, indices, SIZE, TOP_K, GENESIS.fixed_point_exponent))
        guests = [peer_id(9)] if fragment == NUM_FRAGMENTS - 1 else []
        record, _ = make_aggregate_update(0, number + 1, guests, delta=delta, run_id=mesh.run_id, fragment=fragment)
        await node.publish(record, delta)


async def test_merge_writes_only_its_fragment_and_a_seal_writes_each_chunk_once(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    num_rounds = 3
    for module in (accumulator, replica):
        monkeypatch.setattr(module, "TERMS_PER_PASS", num_rounds)
    num_written = Counter[ChunkPool]()
    add = ChunkPool.add
    monkeypatch.setattr(ChunkPool, "add", lambda pool, values: num_written.update([pool]) or add(pool, values))
    pools = [(await mesh.join(number)).ledger.sums.pool for number in (0, 1)]

    await publish_rounds(mesh, num_rounds)
    await mesh.settle()
    assert num_written[pools[0]] == num_rounds * NUM_FRAGMENTS
    num_written.clear()
    await mesh.seal()
    await mesh.settle()
    assert num_written == dict.fromkeys(pools, NUM_FRAGMENTS)


async def test_only_an_aggregator_keeps_its_sums_in_memory(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "MAX_RESIDENT_CHUNKS", 0)
    nodes = [await mesh.join(number) for number in (0, 1)]

    async def count_resident() -> list[int]:
        await publish_rounds(mesh, 1)
        await mesh.settle()
        totals = [node.ledger.replica.accumulator for node in nodes]
        return [sum(isinstance(chunk, chunks._CompressedChunk) for chunk in total.chunks) for total in totals]

    assert await count_resident() == [NUM_FRAGMENTS, 0]
    await mesh.decide(AddSealer(peer_id(1)))
    await mesh.settle()
    assert await count_resident() == [NUM_FRAGMENTS, NUM_FRAGMENTS]


def test_pool_spills_what_exceeds_its_memory_and_reuses_freed_memory() -> None:
    values = np.arange(CHUNK_COORDINATES)
    pool = ChunkPool(None)
    pool.max_resident = 0
    pool.max_compressed_bytes = round(2.5 * len(encode_chunk(values)))
    added = [pool.add(values) for _ in range(3)]
    del added[0]
    added += [pool.add(values), pool.add(values)]
    assert [isinstance(chunk, chunks._CompressedChunk) for chunk in added] == [True, False, True, False]
    assert all(np.array_equal(chunk.values, values) and chunk.digest == ArrayChunk(values).digest for chunk in added)


def test_smallest_budget_of_a_large_public_run_still_has_room_during_a_seal() -> None:
    for delta_bytes in (10**6, 7 * 10**8, 3 * 10**9):
        budget_bytes = compute_min_budget_bytes(delta_bytes, is_public=True)
        assert compute_seal_bytes(delta_bytes, is_public=True) + 2 * delta_bytes <= budget_bytes
        assert (budget_bytes == compute_min_budget_bytes(delta_bytes, is_public=False)) == (delta_bytes == 10**6)


def test_partition_pins_the_old_model_by_the_rounds_that_lose_weight() -> None:
    def lose_partition(num_rounds: int) -> tuple[RecordSet, RecordSet]:
        loser = publish(START, ADA, [GUS], num_rounds)
        return loser, merge(loser, publish(START, FOUNDER, [HAL, IDA], num_rounds))

    max_rounds = MAX_SHRUNK_WEIGHT // WEIGHT_ONE
    assert not _shrinks_updates(*lose_partition(max_rounds))
    assert _shrinks_updates(*lose_partition(max_rounds + 1))
