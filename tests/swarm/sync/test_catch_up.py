"""A node adopts a manifest by the cheaper of deltas and chunks, and an interrupted download is not repeated."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from spikemesh.swarm.codec import TOP_K, QuantizedDelta, encode_delta
from spikemesh.swarm.crdt import ManifestBody
from spikemesh.swarm.crdt.history import PAGE_RECORDS
from spikemesh.swarm.crdt.moderation import Retract
from spikemesh.swarm.node import Node
from spikemesh.utils.coordinates import CHUNK_COORDINATES, TensorSpec
from testbed.sealing import get_visible
from testbed.simulator.cluster import get_digests
from testbed.simulator.fixtures import GENESIS, NUM_COORDINATES
from tests.swarm.node.mesh import Mesh, each_backend

NUM_CHUNKS = 6
WIDTH = NUM_CHUNKS * CHUNK_COORDINATES
WIDE_GENESIS = replace(GENESIS, tensors=(TensorSpec("w", (WIDTH,), WIDTH, False),))


def list_chunks(manifest: ManifestBody) -> list[bytes]:
    return [chunk.hash for chunk in manifest.chunks]


def make_wide_delta(seed: int, stride: int) -> bytes:
    """Return a delta that changes every chunk."""
    indices = np.arange(0, WIDTH, stride)
    values = np.random.default_rng(seed).standard_normal(len(indices)).astype(np.float32) * 0.01
    return encode_delta(QuantizedDelta.from_values(values, indices, WIDTH, TOP_K, GENESIS.fixed_point_exponent))


async def seal(mesh: Mesh) -> None:
    """Seal the tail, and give the sealer time to upload the manifest."""
    await mesh.seal()
    await mesh.clock.sleep(3.0)


async def start_wide_run(mesh: Mesh) -> Node:
    """Seal enough updates that a bucket gets a snapshot."""
    admin = await mesh.join(0)
    delta = make_wide_delta(1, stride=2)
    await mesh.publish(0, 1 + 4 * 8 * WIDTH // len(delta), delta=delta)
    await seal(mesh)
    return admin


@pytest.mark.long
@each_backend
@pytest.mark.parametrize(("num_sealed", "by_chunks"), [(3, False), (PAGE_RECORDS + 4, True)])
async def test_joining_node_downloads_the_smaller_of_deltas_and_chunks(
    mesh: Mesh, num_sealed: int, by_chunks: bool
) -> None:
    admin = await mesh.join(0)
    await mesh.publish(0, num_sealed)
    await seal(mesh)
    await mesh.publish(0, 2)
    await mesh.clock.sleep(3.0)
    joiner = await mesh.join(1)  # This returns when the node is ready to train.
    assert get_digests(joiner) == get_digests(admin)
    assert joiner.catch_up.started_from_snapshot == by_chunks
    assert joiner.admission.num_deltas_fetched == 2 + (0 if by_chunks else num_sealed)
    assert set(mesh.downloads.values()) == {1}
    await mesh.settle(num_sealed + 2)
    await mesh.stop(1)
    assert get_digests(await mesh.join(1, is_connected=False)) == get_digests(admin)


async def test_joining_node_receives_little_more_than_the_history_and_the_chunks(mesh: Mesh) -> None:
    admin = await mesh.join(0)
    await mesh.publish(0, 200)
    await seal(mesh)
    needed_bytes = sum(page.num_bytes for page in admin.ledger.manifest.body.pages) + 8 * NUM_COORDINATES
    joiner = await mesh.join(1)
    assert get_digests(joiner) == get_digests(admin)
    assert needed_bytes < joiner.transport.statistics().wire_received_bytes < needed_bytes + 3072


@pytest.mark.long
@each_backend
async def test_node_that_has_the_tail_downloads_only_the_last_page_of_a_new_manifest(mesh: Mesh) -> None:
    admin = await mesh.join(0)
    await mesh.publish(0, PAGE_RECORDS)
    await seal(mesh)
    await mesh.join(1)
    await mesh.publish(1, 12)
    await mesh.settle(PAGE_RECORDS + 12)
    mesh.downloads.clear()
    await seal(mesh)
    await mesh.settle()
    assert mesh.downloads == {admin.ledger.manifest.body.pages[-1].hash: 1}


@pytest.mark.long
@each_backend
@pytest.mark.parametrize("interruption", ["restart", "newer manifest", "both"])
@pytest.mark.genesis(WIDE_GENESIS)
async def test_chunk_download_does_not_start_over(mesh: Mesh, interruption: str) -> None:
    admin = await start_wide_run(mesh)
    old = list_chunks(admin.ledger.manifest.body)
    mesh.is_withheld = lambda digest: digest not in old[:4] and digest not in pages
    pages = {page.hash for page in admin.ledger.manifest.body.pages}
    joiner = await mesh.join(1)
    assert len(joiner.ledger.records) == 0, "a manifest must not take effect before all its chunks are stored"
    assert [joiner.ledger.store.blobs.has(digest) for digest in old] == [True] * 4 + [False] * 2
    if interruption != "newer manifest":
        await mesh.stop(1)
    if interruption != "restart":
        await mesh.publish(0, delta=make_wide_delta(2, stride=64))
        await seal(mesh)
        assert not set(old) & set(list_chunks(admin.ledger.manifest.body))
    mesh.is_withheld = lambda digest: False
    if interruption != "newer manifest":
        await mesh.join(1)
    await mesh.settle()
    chunks = {*old, *list_chunks(admin.ledger.manifest.body)}
    assert sum(mesh.downloads[digest] for digest in chunks) == NUM_CHUNKS
    assert mesh.nodes[1].admission.num_deltas_fetched <= 1


@pytest.mark.long
@each_backend
@pytest.mark.parametrize("failure", ["outage", "pruned delta"])
@pytest.mark.genesis(WIDE_GENESIS)
async def test_partial_download_is_given_up_only_if_the_newer_deltas_are_gone(mesh: Mesh, failure: str) -> None:
    """The failure strikes while the node is bringing its chunks up to date with a newer manifest."""
    admin = await start_wide_run(mesh)
    old = admin.ledger.manifest.body
    mesh.is_withheld = lambda digest: digest not in (*list_chunks(old)[:4], old.pages[0].hash)
    await mesh.join(1)
    await mesh.stop(1)
    (newer,) = await mesh.publish(0, delta=make_wide_delta(2, stride=64))
    await seal(mesh)
    has_failed = False

    def fail_at_the_delta(digest: bytes) -> bool:
        nonlocal has_failed
        has_failed |= digest == newer.body.delta_hash
        return has_failed or digest not in (old.pages[0].hash, admin.ledger.manifest.body.pages[0].hash)

    is_outage = failure == "outage"
    mesh.is_withheld = fail_at_the_delta if is_outage else lambda digest: digest == newer.body.delta_hash
    await mesh.join(1)
    if is_outage:
        assert has_failed
        await mesh.stop(1)
        mesh.is_withheld = lambda digest: False
        await mesh.join(1)
    await mesh.settle()
    chunks = {*list_chunks(old), *list_chunks(admin.ledger.manifest.body)}
    assert (sum(mesh.downloads[digest] for digest in chunks) == NUM_CHUNKS) == is_outage


@pytest.mark.genesis(WIDE_GENESIS)
async def test_chunks_are_downloaded_from_all_peers_that_offer_the_manifest(mesh: Mesh) -> None:
    sources = [await start_wide_run(mesh), await mesh.join(1)]
    before = [node.transport.statistics().wire_sent_bytes for node in sources]
    await mesh.join(2)
    after = [node.transport.statistics().wire_sent_bytes for node in sources]
    assert (
        min(np.subtract(after, before)) > sum(chunk.num_bytes for chunk in sources[0].ledger.manifest.body.chunks) / 3
    )


@each_backend
async def test_node_falls_back_to_chunks_when_a_delta_is_pruned(mesh: Mesh) -> None:
    admin = await mesh.join(0)
    pruned = (await mesh.publish(0, 3))[1].body.delta_hash
    await seal(mesh)
    admin.ledger.store.blobs.delete(pruned)
    mesh.bucket.delete(f"blobs/{pruned.hex()}")
    joiner = await mesh.join(1)
    await mesh.settle(3)
    assert joiner.catch_up.started_from_snapshot


@each_backend
async def test_retraction_is_exact_on_a_node_that_started_from_chunks(mesh: Mesh) -> None:
    await mesh.join(0)
    records = await mesh.publish(0, 50)
    await seal(mesh)
    joiner = await mesh.join(1)
    assert joiner.admission.num_deltas_fetched == 0
    await mesh.decide(Retract((records[3].id,)))
    await mesh.settle(49)
    assert joiner.admission.num_deltas_fetched == 1 and records[3].id not in get_visible(joiner.ledger.records)


@each_backend
async def test_node_that_was_offline_beyond_the_archive_keeps_its_own_updates(mesh: Mesh) -> None:
    admin = await mesh.join(0, budget_bytes=0)
    await mesh.join(1, is_connected=False, budget_bytes=0)
    await mesh.publish(1, 3)
    await mesh.stop(1)
    for _ in range(5):
        await mesh.publish(0, 20)
        await seal(mesh)
    assert admin.ledger.archive.num_reversible < 100
    await mesh.join(1, budget_bytes=0)
    await mesh.settle(103)
