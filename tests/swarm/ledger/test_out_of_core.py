"""With every limit shrunk, a small model takes the paths of a huge one: tiles, spilled chunks and mapped blobs."""

from __future__ import annotations

import asyncio
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from spikemesh.errors import StoreCorrupt
from spikemesh.swarm.codec import TOP_K, QuantizedDelta, compute_run_id, encode_delta
from spikemesh.swarm.crdt import WEIGHT_ONE, Accumulator, Genesis
from spikemesh.swarm.crdt.accumulator import TERMS_PER_PASS
from spikemesh.swarm.crdt.moderation import Retract
from spikemesh.swarm.ledger import chunks
from spikemesh.swarm.ledger.chunks import REGION_BYTES, ChunkPool, WeightsView
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.store import Store, blobs
from spikemesh.swarm.sync import admission, multipart
from spikemesh.swarm.sync import downloader as transfer
from spikemesh.swarm.sync.bucket import client as bucket_client
from spikemesh.utils.coordinates import CHUNK_COORDINATES, TensorSpec, iter_tiles, vector
from spikemesh.utils.files import scratch
from testbed.deltas import Delta
from testbed.simulator.fixtures import GENESIS, make_update
from tests.swarm.node.mesh import Mesh, each_backend

SIZE = 4 * CHUNK_COORDINATES + 5


@pytest.fixture(autouse=True)
def _shrink_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "MAX_RESIDENT_CHUNKS", 0)
    monkeypatch.setattr(vector, "TILE_COORDINATES", 2 * CHUNK_COORDINATES)
    monkeypatch.setattr(bucket_client, "RANGE_BYTES", 100_000)
    monkeypatch.setattr(transfer, "PART_BYTES", 100_000)
    monkeypatch.setattr(multipart, "PART_BYTES", 100_000)
    monkeypatch.setattr("spikemesh.swarm.sync.service.PART_BYTES", 100_000)
    for module in (scratch, blobs, bucket_client):
        monkeypatch.setattr(module, "MAX_HEAP_BYTES", 2000)


def make_genesis(size: int) -> Genesis:
    return replace(GENESIS, tensors=(TensorSpec("w", (size,), size, False),))


def make_delta(size: int, seed: int, stride: int = 2) -> bytes:
    indices = np.arange(seed % stride, size, stride)
    values = np.random.default_rng(seed).standard_normal(len(indices)).astype(np.float32) * 0.01
    return encode_delta(QuantizedDelta.from_values(values, indices, size, TOP_K, GENESIS.fixed_point_exponent))


def make_pooled_zero(folder: Path) -> Accumulator:
    return Accumulator(SIZE, Accumulator.zero(SIZE).chunks, ChunkPool(folder).add)


ONES = Delta(SIZE, np.arange(SIZE), np.ones(SIZE, np.int32))


@pytest.mark.long
@each_backend
@pytest.mark.on_disk
@pytest.mark.genesis(make_genesis(SIZE))
async def test_sum_is_exact_through_snapshots_deltas_retraction_and_restart(mesh: Mesh) -> None:
    await mesh.join(0)
    await mesh.publish(0, 50, delta=make_delta(SIZE, 0))
    await mesh.seal()
    await mesh.clock.sleep(3.0)
    assert (await mesh.join(1)).catch_up.started_from_snapshot
    await mesh.stop(1)
    records = [(await mesh.publish(0, delta=make_delta(SIZE, n, 256)))[0] for n in range(TERMS_PER_PASS + 2)]
    await mesh.seal()
    await mesh.clock.sleep(3.0)
    assert not (await mesh.join(1)).catch_up.started_from_snapshot
    await mesh.publish(1, delta=make_delta(SIZE, 1))
    await mesh.settle(50 + len(records) + 1)
    await mesh.decide(Retract((records[0].id,)))
    await mesh.settle(50 + len(records))
    await mesh.stop(1)
    await mesh.join(1, is_connected=False)
    await mesh.settle(50 + len(records), timeout_s=0)


@pytest.mark.long
def test_ledger_memory_does_not_grow_with_the_model(tmp_path: Path) -> None:
    def measure_peak_bytes(size: int) -> int:
        genesis = make_genesis(size)
        theta0 = np.zeros(size, np.float32)
        record, delta = make_update(0, 1, delta=make_delta(size, 0), run_id=(run_id := compute_run_id(genesis)))
        with Store.open(tmp_path / str(size)) as store:
            tracemalloc.start()
            try:
                ledger = Ledger(store, genesis, run_id, theta0)
                ledger.sums.check_delta(record.body, delta)
                assert ledger.insert([record], {record.body.delta_hash: delta})
                ledger.sums.store_chunks(ledger.replica.accumulator)
                weights = ledger.materialize(Ledger(store, genesis, run_id, theta0).replica.accumulator)
                assert all(weights[span].any() for span in iter_tiles(size))
                return tracemalloc.get_traced_memory()[1]
            finally:
                tracemalloc.stop()

    small = 12 * CHUNK_COORDINATES
    large = 60 * CHUNK_COORDINATES
    measure_peak_bytes(CHUNK_COORDINATES)  # The first call also fills caches, which would count as growth.
    assert measure_peak_bytes(large) - measure_peak_bytes(small) < 0.1 * (large - small)


@pytest.mark.parametrize("is_backed_up", [False, True])
async def test_updates_that_arrive_during_a_merge_share_the_next_pass(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, is_backed_up: bool
) -> None:
    monkeypatch.setattr(admission, "MAX_DOWNLOADED_BYTES", 1 if is_backed_up else 1 << 20)
    source = await mesh.join(0)
    node = await mesh.join(1, is_connected=False)
    records = await mesh.publish(0, 3)
    batch_sizes = []
    insert = node.ledger.insert
    node.ledger.insert = lambda new, deltas: batch_sizes.append(len(new)) or insert(new, deltas)
    for record in records:  # These need no download.
        node.ledger.store.blobs.put_verified(
            record.body.delta_hash, source.ledger.sums.read_blob(record.body.delta_hash)
        )
    async with node.admission._changed:  # As during a long merge.
        tasks = []
        for record in records:
            tasks.append(asyncio.ensure_future(node.admission.admit([record.wire], source.transport.address)))
            await mesh.clock.sleep(1.0)
    await asyncio.gather(*tasks)
    assert max(batch_sizes) == sum(batch_sizes) == (1 if is_backed_up else 3)


def test_old_versions_stay_valid_and_unused_regions_are_reused(tmp_path: Path) -> None:
    old = new = make_pooled_zero(tmp_path).accumulate([(ONES, 1)])
    for _ in range(10):
        new = new.accumulate([(ONES, 1)])
    assert [{*np.concatenate([chunk.values for chunk in total.chunks])} for total in (old, new)] == [{1}, {11}]
    assert max(chunk.offset for chunk in new.chunks) < 3 * len(new.chunks) * REGION_BYTES
    assert not [*tmp_path.iterdir()], "a crash must leave no file behind"


def test_damaged_scratch_file_is_detected(tmp_path: Path) -> None:
    chunk = make_pooled_zero(tmp_path).accumulate([(ONES, 1)]).chunks[1]
    chunk.file.write(chunk.offset + 10_000, b"\7")
    with pytest.raises(StoreCorrupt, match="start the node again"):
        _ = chunk.values


@pytest.mark.parametrize("span", [slice(None), slice(3, 3), slice(CHUNK_COORDINATES - 1, SIZE - 2), slice(-4, None)])
def test_any_slice_of_the_weights_equals_the_formula(tmp_path: Path, span: slice) -> None:
    values = np.arange(SIZE, dtype=np.int32)
    theta0 = np.random.default_rng(0).standard_normal(SIZE, np.float32)
    total = make_pooled_zero(tmp_path).accumulate([(Delta(SIZE, np.arange(SIZE), values), WEIGHT_ONE)])
    assert np.array_equal(WeightsView(total, theta0, -26)[span], (theta0 + values / 2**26).astype(np.float32)[span])


@pytest.mark.on_disk
async def test_weights_stay_readable_after_a_newer_manifest_has_replaced_their_chunks(mesh: Mesh) -> None:
    """A trainer keeps reading the version that it last rebased onto."""
    await mesh.join(0)
    await mesh.publish(0)
    await mesh.seal()
    await mesh.stop(0)
    ledger = (await mesh.join(0)).ledger
    old = ledger.replica.accumulator
    expected = ledger.materialize(old)[:]
    await mesh.publish(0)
    await mesh.seal()
    assert np.array_equal(ledger.materialize(old)[:], expected)
