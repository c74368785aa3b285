"""Nodes that share only a bucket converge, even if the bucket is unreliable or an attacker writes to it."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from blake3 import blake3

from spikemesh.codec import encode_message, sign_attestation, verify_attestation
from spikemesh.codec.messages import Snapshot
from spikemesh.crdt import Accumulator, Replica
from spikemesh.errors import InvalidData, TransportError
from spikemesh.node import BucketBackend, BucketClient, BucketConfig, Node
from spikemesh.node.clock import run_inline
from spikemesh.sim.fixtures import GENESIS, RUN_ID, make_contribution, make_identity, make_retraction
from spikemesh.transport.bucket import Bucket
from tests.node.cluster import Cluster, get_digests, publish, run_in_cluster
from tests.s3_server import make_bucket, s3_server, use_s3

CONFIG = BucketConfig(period_s=1.0, max_period_s=8.0)


class FaultyBucket:
    """A bucket with random faults: partial uploads, stale listings, objects that appear late, and denied calls.

    `log` lists all calls, and `bytes_read` counts the downloaded bytes.
    """

    def __init__(self, inner: Bucket, rng: random.Random, rate: float = 0.0) -> None:
        self.inner, self.rng, self.rate = inner, rng, rate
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


def test_nodes_converge_over_a_real_s3_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with s3_server() as endpoint:
        use_s3(monkeypatch, endpoint)
        url = make_bucket("run")

        async def scenario(cluster: Cluster) -> None:
            nodes = [
                await start_bucket_node(cluster, n, FaultyBucket(Bucket(url), random.Random(n), rate=0.1))
                for n in (1, 2)
            ]
            for seq in range(1, 4):
                await publish(nodes[0], *make_contribution(1, seq))
                await publish(nodes[1], *make_contribution(2, seq))
            await cluster.wait_until(lambda: all(len(n.ledger.replica.records) == 6 for n in nodes), timeout_s=1000)
            assert get_digests(nodes[0]) == get_digests(nodes[1])

        run_in_cluster(tmp_path, scenario)


def test_hanging_bucket_times_out_and_can_be_retried(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        hanging = True

        async def offload(work: Callable[..., Any], /, *args: Any) -> Any:
            if hanging:
                await asyncio.Event().wait()
            return work(*args)

        client = BucketClient(make_bucket_store(cluster), offload)
        with pytest.raises(TransportError, match="did not respond within 30 s"):
            await client.list_page("records")
        hanging = False
        assert await client.list_page("records") == []

    run_in_cluster(tmp_path, scenario)


def make_bucket_store(cluster: Cluster, rate: float = 0.0, seed: int = 0) -> FaultyBucket:
    return FaultyBucket(Bucket(str(cluster.folder / "bucket")), random.Random(seed), rate)


async def start_bucket_node(cluster: Cluster, number: int, objects: Any, *contacts: Node) -> Node:
    def with_bucket(node: Node) -> None:
        node.add_bucket(
            BucketBackend(
                client=BucketClient(objects, run_inline),
                context=node.context,
                rng=random.Random(number),
                config=CONFIG,
            )
        )

    return await cluster.start(number, *contacts, prepare=with_bucket)


@pytest.mark.parametrize("rate", [0.0, 0.2])
def test_nodes_converge_through_a_shared_folder(tmp_path: Path, rate: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        nodes = [
            await start_bucket_node(cluster, number, make_bucket_store(cluster, rate, number)) for number in (1, 2, 3)
        ]
        records = {}
        for seq in range(1, 6):
            for number, node in zip((1, 2, 3), nodes, strict=True):
                records[number, seq], delta = make_contribution(number, seq)
                await publish(node, records[number, seq], delta)
            await cluster.clock.sleep(3)
        await publish(nodes[0], make_retraction(1, 6, records[1, 2]))
        await cluster.wait_until(lambda: all(len(n.ledger.replica.records) == 16 for n in nodes), timeout_s=3000)
        assert len({get_digests(node) for node in nodes}) == 1
        assert len(nodes[0].ledger.replica.records.visible) == 14
        assert not any(node.peers.addresses() for node in nodes)

    run_in_cluster(tmp_path, scenario)


def test_node_with_both_backends_bridges_gossip_and_bucket(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        alone = await cluster.start(1)
        both = await start_bucket_node(cluster, 2, make_bucket_store(cluster), alone)
        behind = await start_bucket_node(cluster, 3, make_bucket_store(cluster))
        await publish(alone, *make_contribution(1, 1))
        await publish(behind, *make_contribution(3, 1))
        await cluster.wait_until(
            lambda: all(len(n.ledger.replica.records) == 2 for n in (alone, both, behind)), timeout_s=120
        )
        assert len({get_digests(node) for node in (alone, both, behind)}) == 1

    run_in_cluster(tmp_path, scenario)


def test_deleted_or_truncated_objects_are_uploaded_again(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        bucket = make_bucket_store(cluster)
        first = await start_bucket_node(cluster, 1, bucket)
        record, delta = make_contribution(1, 1)
        await publish(first, record, delta)
        name = f"records/{record.author.hex()}/0000001-{record.id.hex()}"
        await cluster.wait_until(lambda: bucket.inner.get(name, max_bytes=5000) == record.wire, timeout_s=60)
        bucket.inner.delete(name)
        await cluster.wait_until(lambda: bucket.inner.get(name, max_bytes=5000) == record.wire, timeout_s=400)
        bucket.inner.put(name, record.wire[:100])
        early = await start_bucket_node(cluster, 8, make_bucket_store(cluster))
        assert early.admission.num_rejected == 0, "a partial upload must not be rejected as invalid"
        await cluster.stop(8)
        await cluster.wait_until(lambda: bucket.inner.get(name, max_bytes=5000) == record.wire, timeout_s=400)
        for corrupt in (b"", delta[:40], bytes(len(delta)), delta + b"more"):
            bucket.inner.put(f"blobs/{blake3(delta).hexdigest()}", corrupt)
            late = await start_bucket_node(cluster, 9, make_bucket_store(cluster))
            await cluster.wait_until(lambda late=late: get_digests(late) == get_digests(first), timeout_s=400)  # type: ignore[misc]
            await cluster.stop(9)
            for path in sorted((tmp_path / "node-9").rglob("*"), reverse=True):
                path.rmdir() if path.is_dir() else path.unlink()
        assert bucket.inner.list_page("wanted") == []

    run_in_cluster(tmp_path, scenario)


def test_malicious_objects_are_ignored_and_retried_with_backoff(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        bucket = make_bucket_store(cluster)
        record, _ = make_contribution(5, 1)
        forged = record.wire[:-1] + bytes([record.wire[-1] ^ 1])
        author = record.author.hex()
        nonsense, _ = make_contribution(5, 2, delta=b"no delta at all")
        raw = bucket.inner
        raw.put(f"records/{author}/0000001-{blake3(forged).hexdigest()}", forged)
        raw.put(f"records/{author}/0000001-{record.id.hex()}", forged)
        raw.put(f"records/{author}/0000002-{nonsense.id.hex()}", nonsense.wire)
        raw.put(f"blobs/{blake3(b'no delta at all').hexdigest()}", b"no delta at all")
        raw.put(f"records/{author}/0000003-{'ab' * 32}", bytes(1 << 20))
        raw.put(f"records/{author}/what?", b"x")
        raw.put("records/what?/x", b"x")
        raw.put(f"records/{'cd' * 32}", b"a file where a folder belongs")
        raw.put(f"wanted/{'ef' * 32}", b"")
        raw.put("wanted/what", b"")
        raw.put(f"snapshots/{1:013d}-{blake3(b'x').hexdigest()}", b"x")
        raw.put(f"snapshots/{2:013d}-{'00' * 32}", bytes(1 << 20))
        node = await start_bucket_node(cluster, 1, bucket)
        before = get_digests(node)
        await cluster.clock.sleep(200)
        assert get_digests(node) == before
        # The forged signature and the invalid delta, but not the partial upload.
        assert node.admission.num_rejected == 2
        (backend,) = node.buckets
        await publish(node, *make_contribution(1, 1))
        await cluster.wait_until(lambda: backend.num_uploaded == 1, timeout_s=60)
        num_polls = backend._num_polls
        reads = sum(call == "get" and name.startswith("records/") for call, name in bucket.log)
        assert num_polls > 20 and reads <= 3 * 8
        assert not any(name.endswith("ab" * 32) for call, name in bucket.log if call == "get")

    run_in_cluster(tmp_path, scenario)


def test_junk_objects_do_not_starve_a_valid_record(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        folder = tmp_path / "bucket" / "records" / ("00" * 32)
        folder.mkdir(parents=True)
        for number in range(10_000):
            (folder / f"{number:07d}-{blake3(b'%d' % number).hexdigest()}").write_bytes(bytes(65))
        first = await start_bucket_node(cluster, 1, make_bucket_store(cluster))
        await publish(first, *make_contribution(1, 1))
        bucket = make_bucket_store(cluster)
        second = await start_bucket_node(cluster, 2, bucket)
        await cluster.wait_until(lambda: get_digests(second) == get_digests(first), timeout_s=600)
        assert second.buckets[0]._num_polls <= 2
        reads_per_poll = sum(call == "get" for call, _ in bucket.log) / second.buckets[0]._num_polls
        assert reads_per_poll <= 1024 + 10

    run_in_cluster(tmp_path, scenario)


def test_joining_node_uses_the_newest_attested_snapshot(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await start_bucket_node(cluster, 1, make_bucket_store(cluster))
        second = await start_bucket_node(cluster, 2, make_bucket_store(cluster))
        for seq in range(1, 131):
            await publish(first, *make_contribution(1, seq))
        await cluster.wait_until(lambda: get_digests(first) == get_digests(second), timeout_s=400)
        bucket = make_bucket_store(cluster)
        await cluster.wait_until(lambda: len(bucket.inner.list_page("snapshots")) > 0, timeout_s=400)
        await cluster.wait_until(
            lambda: any(
                len(bucket.inner.list_page(f"attestations/{name}")) > 1
                for name, _ in bucket.inner.list_page("attestations")
            ),
            timeout_s=400,
        )
        late = await start_bucket_node(cluster, 3, bucket)
        assert late.catch_up.started_from_snapshot and late.catch_up.num_attestations == 1
        assert late.admission.num_deltas_fetched < 20
        await cluster.wait_until(lambda: get_digests(late) == get_digests(first), timeout_s=60)
        assert (
            late.ledger.materialize(late.ledger.replica).tobytes()
            == first.ledger.materialize(first.ledger.replica).tobytes()
        )

    run_in_cluster(tmp_path, scenario)


def test_snapshot_with_conflicting_attestations_is_rejected(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        bucket = make_bucket_store(cluster)
        first = await start_bucket_node(cluster, 1, bucket)
        for seq in range(1, 10):
            await publish(first, *make_contribution(1, seq))
        await cluster.wait_until(lambda: first.buckets[0].num_uploaded == 9, timeout_s=60)
        good = first.ledger.replica
        attacker = await cluster.start(7)
        attacker.ledger.replica = Replica(good.records, Accumulator.zero(300))
        offer = attacker.context.snapshots.offer()
        for digest in (offer.records_hash, *offer.chunk_hashes):
            bucket.inner.put(f"blobs/{digest.hex()}", attacker.context.snapshots.get_piece(digest) or b"")
        data = encode_message(offer)
        bucket.inner.put(f"snapshots/{5:013d}-{blake3(data).hexdigest()}", data)
        attestation = sign_attestation(RUN_ID, offer.set_digest, offer.accumulator_digest, make_identity(7).private_key)
        bucket.inner.put(f"attestations/{offer.set_digest.hex()}/{make_identity(7).id.hex()}", attestation)
        await cluster.wait_until(
            lambda: len(bucket.inner.list_page(f"attestations/{offer.set_digest.hex()}")) == 2, timeout_s=60
        )
        late = await start_bucket_node(cluster, 3, make_bucket_store(cluster))
        assert not late.catch_up.started_from_snapshot
        await cluster.wait_until(lambda: get_digests(late) == get_digests(first), timeout_s=60)

    run_in_cluster(tmp_path, scenario)


def test_forged_snapshot_is_corrected_after_a_conflicting_attestation(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await start_bucket_node(cluster, 1, make_bucket_store(cluster))
        for seq in range(1, 10):
            await publish(first, *make_contribution(1, seq))
        await cluster.wait_until(lambda: first.buckets[0].num_uploaded == 9, timeout_s=60)
        good = first.ledger.replica
        await cluster.stop(1)
        attacker = await start_bucket_node(cluster, 7, make_bucket_store(cluster))
        attacker.ledger.replica = Replica(good.records, Accumulator.zero(300))
        await attacker.buckets[0]._write_snapshot(9)
        await cluster.stop(7)
        late = await start_bucket_node(cluster, 3, make_bucket_store(cluster))
        assert get_digests(late) == (good.records.digest, Accumulator.zero(300).digest)
        first = await start_bucket_node(cluster, 1, make_bucket_store(cluster))
        await cluster.wait_until(lambda: get_digests(late) == get_digests(first), timeout_s=3600)
        assert get_digests(late) == (good.records.digest, good.accumulator.digest)

    run_in_cluster(tmp_path, scenario)


def test_failing_bucket_does_not_block_gossip(tmp_path: Path) -> None:
    class Refusing:
        def __getattr__(self, name: str) -> Callable[..., Any]:
            raise TransportError("access denied")

    async def scenario(cluster: Cluster) -> None:
        first = await start_bucket_node(cluster, 1, Refusing())
        second = await start_bucket_node(cluster, 2, Refusing(), first)
        await publish(first, *make_contribution(1, 1))
        await cluster.wait_until_equal(first, second, timeout_s=5)
        await cluster.clock.sleep(100)
        assert first.buckets[0].statistics().error == "access denied"

    run_in_cluster(tmp_path, scenario)


def test_genesis_is_fetched_and_verified_by_run_id(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        bucket = make_bucket_store(cluster)
        client = BucketClient(bucket, run_inline)
        with pytest.raises(TransportError, match=r"run .* was not found in"):
            await client.fetch_genesis(RUN_ID)
        await client.initialize_run(GENESIS, partial(run_inline, lambda: b"start"))
        assert await client.fetch_genesis(RUN_ID) == GENESIS
        with pytest.raises(InvalidData, match="does not belong to run"):
            await client.fetch_genesis(bytes(32))

    run_in_cluster(tmp_path, scenario)


def test_attestation_is_bound_to_run_digests_and_signer() -> None:
    key, author = make_identity(1).private_key, make_identity(1).id
    data = sign_attestation(RUN_ID, b"s" * 32, b"t" * 32, key)
    assert verify_attestation(data, run_id=RUN_ID, set_digest=b"s" * 32, author=author) == b"t" * 32
    for changed in (
        partial(verify_attestation, data[:-1], run_id=RUN_ID, set_digest=b"s" * 32, author=author),
        partial(verify_attestation, data, run_id=bytes(32), set_digest=b"s" * 32, author=author),
        partial(verify_attestation, data, run_id=RUN_ID, set_digest=b"u" * 32, author=author),
        partial(verify_attestation, data, run_id=RUN_ID, set_digest=b"s" * 32, author=make_identity(2).id),
        partial(verify_attestation, b"u" + data[1:], run_id=RUN_ID, set_digest=b"s" * 32, author=author),
    ):
        with pytest.raises(InvalidData, match="attestation"):
            changed()


def test_oversized_snapshot_is_not_downloaded(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        bucket = make_bucket_store(cluster)
        empty = bytes(32)
        offer = Snapshot(
            set_digest=empty, accumulator_digest=empty, records_hash=empty, records_bytes=1 << 39, chunk_hashes=(empty,)
        )
        data = encode_message(offer)
        bucket.inner.put(f"snapshots/{5:013d}-{blake3(data).hexdigest()}", data)
        node = await start_bucket_node(cluster, 1, bucket)
        assert not node.catch_up.started_from_snapshot and bucket.bytes_read < 10_000

    run_in_cluster(tmp_path, scenario)
