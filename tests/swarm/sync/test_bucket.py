"""Nodes that share only a bucket converge, even if the bucket is unreliable or an attacker writes to it."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest
from blake3 import blake3

from spikemesh.errors import TransportError
from spikemesh.swarm.codec.manifests import MAX_MANIFEST_BYTES, decode_manifest
from spikemesh.swarm.crdt import Rank, ResetRef
from spikemesh.swarm.crdt.moderation import Retract, Rollback
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.bucket.client import BucketClient
from spikemesh.swarm.sync.bucket.layout import format_rank
from spikemesh.swarm.sync.bucket.records import MAX_DOWNLOADS_PER_POLL
from spikemesh.swarm.transport.bucket import Bucket
from testbed.sealing import get_visible
from testbed.simulator.cluster import Cluster, get_digests
from testbed.simulator.fixtures import GENESIS, RUN_ID, make_update
from tests.swarm.node.mesh import Mesh, add_bucket, through_bucket


class FaultyBucket:
    """A bucket with random faults: partial uploads, stale listings, objects that appear late, and denied calls.

    `log` lists all calls. `bytes_read` counts the bytes of whole downloads.
    """

    def __init__(self, inner: Bucket, rng: random.Random, rate: float = 0.0) -> None:
        self.inner = inner
        self.rng = rng
        self.rate = rate
        self.url = inner.url
        self.log: list[tuple[str, str]] = []
        self.bytes_read = 0
        self._old: dict[tuple[str, str], list[tuple[str, int]]] = {}

    def _fails(self, call: str, name: str) -> bool:
        self.log.append((call, name))
        if self.rng.random() < self.rate / 3:
            raise TransportError("permission denied")
        return self.rng.random() < self.rate

    def list_page(self, folder: str, *, after: str = "", limit: int = 1000) -> list[tuple[str, int]]:
        if self._fails("page", folder) and (folder, after) in self._old:
            return self._old[folder, after]
        listed = self._old[folder, after] = self.inner.list_page(folder, after=after, limit=limit)
        return listed

    def get(self, name: str, *, max_bytes: int) -> bytes | None:
        if self._fails("get", name):
            return None
        data = self.inner.get(name, max_bytes=max_bytes)
        self.bytes_read += len(data or b"")
        return data

    def read_range(self, name: str, offset: int, length: int) -> bytes:
        if self._fails("range", name):
            return b""
        return self.inner.read_range(name, offset, length)

    def put(self, name: str, data: bytes) -> None:
        if self._fails("put", name):
            self.inner.put(name, data[: len(data) // 2])
            raise TransportError("upload interrupted")
        self.inner.put(name, data)
        if self.rng.random() < self.rate:
            self.inner.put(name, data)

    def delete(self, name: str) -> None:
        self._fails("delete", name)
        self.inner.delete(name)


@pytest.mark.on_disk
async def test_hanging_bucket_times_out_and_can_be_retried(cluster: Cluster) -> None:
    hanging = True

    async def offload(work: Callable[..., Any], /, *args: Any) -> Any:
        if hanging:
            await asyncio.Event().wait()
        return work(*args)

    client = BucketClient(make_bucket_store(cluster), offload)
    with pytest.raises(TransportError, match="did not respond within 30 s"):
        await client.list_hashes("updates")
    hanging = False
    assert await client.list_hashes("updates") == {}


@pytest.mark.on_disk
async def test_unavailable_bucket_gets_no_uploads_and_stays_reported(cluster: Cluster) -> None:
    """An upload to a bucket that hangs would wait in the queue of its threads, and keep its delta in memory."""
    bucket = make_bucket_store(cluster)
    node = await start_bucket_node(cluster, 1, bucket)
    (backend,) = node.buckets
    bucket.rate = 3.0  # Every call is denied.
    assert not await backend.sync()
    await node.publish(*make_update(2, 1))
    await cluster.clock.sleep(0.01)
    assert backend.error is not None
    await node.publish(*make_update(1, 1))
    await cluster.clock.sleep(0.01)
    assert not any(call == "put" for call, _ in bucket.log)
    bucket.rate = 0.0
    await cluster.wait_until(lambda: backend.num_uploaded == 2, timeout_s=60)


def make_bucket_store(cluster: Cluster, rate: float = 0.0, seed: int = 0) -> FaultyBucket:
    return FaultyBucket(Bucket(str(cluster.folder / "bucket")), random.Random(seed), rate)


async def start_bucket_node(cluster: Cluster, number: int, objects: Any, *contacts: Node) -> Node:
    return await cluster.start(number, *contacts, prepare=lambda node: add_bucket(node, objects, number))


@pytest.mark.long
@pytest.mark.on_disk
async def test_nodes_converge_through_a_shared_folder(cluster: Cluster) -> None:
    nodes = [await start_bucket_node(cluster, number, make_bucket_store(cluster, 0.2, number)) for number in (0, 1, 2)]
    records = {}
    for seq in range(1, 6):
        for number, node in enumerate(nodes):
            records[number, seq], delta = make_update(number, seq)
            await node.publish(records[number, seq], delta)
        await cluster.clock.sleep(3)
        if seq == 4:
            await nodes[0].admin.apply(Retract((records[0, 2].id,)))
        else:
            await nodes[0].sealer.seal()
    await cluster.wait_until(lambda: all(len(n.ledger.records) == 15 for n in nodes), timeout_s=3000)
    await cluster.wait_until_equal(*nodes, timeout_s=3000)
    assert len({get_digests(node) for node in nodes}) == 1
    assert len(get_visible(nodes[0].ledger.records)) == 14
    assert not any(node.peers.addresses() for node in nodes)


@pytest.mark.on_disk
async def test_node_with_both_backends_bridges_gossip_and_bucket(cluster: Cluster) -> None:
    alone = await cluster.start(1)
    both = await start_bucket_node(cluster, 2, make_bucket_store(cluster), alone)
    behind = await start_bucket_node(cluster, 3, make_bucket_store(cluster))
    await alone.publish(*make_update(1, 1))
    await behind.publish(*make_update(3, 1))
    await cluster.wait_until(lambda: all(len(n.ledger.records) == 2 for n in (alone, both, behind)), timeout_s=120)
    assert len({get_digests(node) for node in (alone, both, behind)}) == 1


@pytest.mark.on_disk
async def test_malicious_objects_are_ignored_and_retried_with_backoff(cluster: Cluster) -> None:
    bucket = make_bucket_store(cluster)
    record, _ = make_update(5, 1)
    forged = record.wire[:-1] + bytes([record.wire[-1] ^ 1])
    nonsense, _ = make_update(5, 2, delta=b"no delta at all")
    raw = bucket.inner
    raw.put(f"updates/{blake3(forged).hexdigest()}", forged)
    raw.put(f"updates/{record.id.hex()}", forged)
    raw.put(f"updates/{nonsense.id.hex()}", nonsense.wire)
    raw.put(f"blobs/{blake3(b'no delta at all').hexdigest()}", b"no delta at all")
    raw.put(f"updates/{'ab' * 32}", bytes(1 << 20))
    raw.put("updates/what", b"x")
    raw.put(f"updates/{'cd' * 32}/x", b"a folder where a file belongs")
    raw.put(f"wanted/{'ef' * 32}", b"")
    raw.put("wanted/what", b"")
    raw.put(f"manifests/{format_rank(Rank(ResetRef(0, 9, RUN_ID), 9, 0, blake3(b'x').digest()))}", b"x")
    raw.put(f"manifests/{format_rank(Rank(ResetRef(0, 8, RUN_ID), 8, 0, bytes(32)))}", bytes(MAX_MANIFEST_BYTES + 1))
    node = await start_bucket_node(cluster, 1, bucket)
    before = get_digests(node)
    await cluster.clock.sleep(200)
    assert get_digests(node) == before
    # The forged signature and the invalid delta, but not the partial upload.
    assert node.admission.num_rejected == 2
    (backend,) = node.buckets
    await node.publish(*make_update(1, 1))
    await cluster.wait_until(lambda: backend.num_uploaded == 1, timeout_s=60)
    num_polls = bucket.log.count(("page", "updates"))
    reads = sum(call == "get" and name.startswith(("updates/", "manifests/")) for call, name in bucket.log)
    assert num_polls > 20 and reads <= 7 * 6 and bucket.bytes_read < 20_000


@pytest.mark.on_disk
async def test_failing_bucket_does_not_block_gossip(cluster: Cluster) -> None:
    bucket = make_bucket_store(cluster, rate=3.0)  # Every call is denied.
    first = await start_bucket_node(cluster, 1, bucket)
    second = await start_bucket_node(cluster, 2, bucket, first)
    await first.publish(*make_update(1, 1))
    await cluster.wait_until_equal(first, second, timeout_s=5)
    await cluster.clock.sleep(100)
    assert first.buckets[0].error == "permission denied"


@pytest.mark.long
@through_bucket
async def test_junk_objects_do_not_starve_a_valid_record(mesh: Mesh) -> None:
    """Each poll reads a bounded number of objects, and reads none again while others are still unread."""
    num_polls = 6
    await mesh.join(1)
    await mesh.publish(1, 20)
    await mesh.leave(1)
    for number in range(num_polls * MAX_DOWNLOADS_PER_POLL - 20):
        mesh.bucket.put(f"updates/{blake3(b'%d' % number).hexdigest()}", bytes(300))
    bucket = FaultyBucket(mesh.bucket, random.Random(0))  # type: ignore[arg-type]
    node = await start_bucket_node(mesh, 2, bucket)
    mesh.nodes[2] = node
    for _ in range(num_polls - 1):
        await node.buckets[0].sync()
    assert len(node.ledger.records) == 20
    num_reads = sum(call == "get" and name.startswith("updates/") for call, name in bucket.log)
    assert num_reads == num_polls * MAX_DOWNLOADS_PER_POLL


@pytest.mark.long
@pytest.mark.parametrize("prunes_bucket", [False, True], ids=["bucket keeps deltas", "bucket prunes deltas"])
@through_bucket
async def test_nodes_that_are_never_online_together_converge(mesh: Mesh, prunes_bucket: bool) -> None:
    """Every node has the smallest budget. The bucket's owner may delete the deltas that a snapshot covers."""
    num_visible = 0
    ids = []

    async def visit(number: int) -> Node:
        node = await mesh.join(number, budget_bytes=0)
        await mesh.settle(num_visible, timeout_s=0)
        return node

    for turn in range(8):
        for number in (1, 2 + turn % 3):
            await visit(number)
            ids += [record.id for record in await mesh.publish(number, 9)]
            num_visible += 9
            await mesh.leave(number)
        admin = await visit(0)
        if turn == 2:
            await mesh.decide(Retract((ids[-20],)))
            num_visible -= 1
        elif turn == 5:
            await mesh.decide(Rollback(ids[-4]))
            num_visible -= 4
        else:
            await mesh.seal()
        await mesh.leave(0)
        assert mesh.bucket.list_page("updates") == []
        if prunes_bucket and (snapshots := mesh.bucket.list_page("snapshots")):
            newest_name, _ = snapshots[0]
            snapshot = decode_manifest(mesh.bucket.objects[f"snapshots/{newest_name}"], GENESIS, run_id=RUN_ID)
            for record in admin.ledger.manifest.history.iter_range(0, snapshot.body.num_updates):
                mesh.bucket.delete(f"blobs/{record.body.delta_hash.hex()}")
    assert admin.ledger.archive.num_reversible < num_visible
    assert get_digests(await visit(9)) == get_digests(admin)


@through_bucket
async def test_snapshot_replaces_deltas_that_were_pruned_before_they_reached_the_bucket(mesh: Mesh) -> None:
    admin = await mesh.join(0, is_connected=False, budget_bytes=0)
    for _ in range(4):
        await mesh.publish(0, 20)
        await mesh.seal()
    await mesh.connect(0)
    await mesh.leave(0)
    assert get_digests(await mesh.join(1)) == get_digests(admin)


@pytest.mark.parametrize("deleted", ["manifests/", "blobs/", ""], ids=["manifests", "blobs", "everything"])
@through_bucket
async def test_member_restores_a_bucket_without_a_sealer(mesh: Mesh, deleted: str) -> None:
    await mesh.join(0)
    await mesh.publish(0, 50)
    await mesh.seal()
    await mesh.leave(0)
    await mesh.join(1)
    await mesh.publish(1, 2)
    await mesh.clock.sleep(10.0)
    for name in [name for name in mesh.bucket.objects if name.startswith(deleted)]:
        mesh.bucket.delete(name)
    await mesh.join(2)
    await mesh.settle(52)
