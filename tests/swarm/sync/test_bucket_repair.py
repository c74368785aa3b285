"""Repairing a bucket costs little, cannot be abused, and never loses data."""

from __future__ import annotations

import errno
import os
from collections import Counter
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from blake3 import blake3

from spikemesh.errors import TransportError
from spikemesh.swarm.codec.records import MAX_GENESIS_BYTES
from spikemesh.swarm.crdt import Replica
from spikemesh.swarm.crdt.moderation import AddSealer, BanKey, Retract
from spikemesh.swarm.sync.bucket import repair
from testbed.simulator.cluster import get_digests
from testbed.simulator.fixtures import peer_id
from tests.swarm.sync.bucket_run import (
    ADMIN,
    MEMBER,
    NEWCOMER,
    WEIGHTS,
    BucketRun,
    delete,
    flip,
    name_blob,
    name_manifest,
)


async def test_idle_poll_makes_four_listings_and_at_most_one_read(run: BucketRun) -> None:
    await run.train()
    (backend,) = run.mesh.nodes[MEMBER].buckets
    await run.poll(1)
    run.bucket.log.clear()
    with mock.patch.object(backend, "sync", wraps=backend.sync) as sync:
        await run.poll(40)
    num_polls = sync.call_count
    calls = Counter(call for call, _ in run.bucket.log)
    assert calls.keys() == {"page", "range"}
    assert calls["page"] <= 4 * num_polls and calls["range"] <= num_polls


async def test_large_blob_is_sampled_in_ranges_at_a_bounded_rate(
    run: BucketRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repair, "SAMPLE_BYTES", len(WEIGHTS) // 4)
    monkeypatch.setattr(repair, "SAMPLE_BYTES_PER_S", 50)
    await run.start(ADMIN)
    await run.poll(100)
    assert 0 < run.bucket.bytes_checked <= 100 * 50 + 2 * repair.SAMPLE_BYTES
    path = tmp_path / run.kinds["initial weights"][0]
    for damaged in (WEIGHTS[:-1], WEIGHTS + b"x", bytes([WEIGHTS[0] ^ 1]) + WEIGHTS[1:]):
        path.write_bytes(damaged)
        assert await run.poll(1000, until=lambda: path.read_bytes() == WEIGHTS)


async def test_false_requests_cost_no_upload(run: BucketRun) -> None:
    """Each request is one byte, but the initial weights and a snapshot can be many gigabytes."""
    await run.train()
    blobs = [name for name in run.read_objects() if name.startswith("blobs/")]
    run.bucket.log.clear()
    for _ in range(8):
        for name in blobs:
            run.bucket.inner.put(name.replace("blobs/", "wanted/"), b"?")
        await run.poll(1)
    assert run.list_calls("put") == []


async def test_large_blob_that_keeps_being_deleted_is_uploaded_ever_more_rarely(
    run: BucketRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repair, "SAMPLE_BYTES", len(WEIGHTS) // 4)
    await run.start(ADMIN)
    (name,) = run.kinds["initial weights"]
    run.bucket.log.clear()
    for _ in range(64):
        run.bucket.inner.delete(name)
        run.bucket.inner.put(name.replace("blobs/", "wanted/"), b"?")
        await run.poll(1)
    assert 2 <= run.list_calls("put").count(name) <= 8


async def test_slow_repair_does_not_delay_a_decision(
    run: BucketRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await run.train()
    (name,) = run.kinds["initial weights"]
    client = run.mesh.nodes[MEMBER].buckets[0]._client
    put = client.put
    started = []

    async def put_slowly(target: str, data: Any) -> None:
        started.append(target)
        await run.mesh.clock.sleep(3600.0)
        await put(target, data)

    monkeypatch.setattr(client, "put", put_slowly)
    delete(tmp_path / name)
    await run.try_to_join()
    await run.mesh.wait_until(lambda: name in started, timeout_s=60)
    admin = await run.start(ADMIN)
    await run.mesh.decide(BanKey(peer_id(8)))
    await run.mesh.seal()
    await run.mesh.wait_until_equal(admin, run.mesh.nodes[MEMBER], timeout_s=60)


@pytest.mark.parametrize("kind", ["manifest", "page"])
async def test_records_are_not_deleted_on_the_word_of_a_damaged_object(
    run: BucketRun, tmp_path: Path, kind: str
) -> None:
    admin = await run.start(ADMIN)
    (backend,) = admin.buckets
    await run.mesh.publish(ADMIN, 3)
    await backend.sync()
    await run.mesh.seal()
    await backend.upload_state()
    manifest = admin.ledger.manifest
    path = tmp_path / (name_manifest(manifest) if kind == "manifest" else name_blob(manifest.body.pages[0].hash))
    intact = path.read_bytes()
    flip(path)
    await backend.sync()
    assert run.list_calls("delete") == []
    assert await run.poll(3, until=lambda: not any((tmp_path / "updates").iterdir()))
    assert path.read_bytes() == intact


async def test_forbidden_deletion_is_tried_ever_more_rarely(run: BucketRun, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each attempt first reads the manifest back."""
    attempts = []

    def refuse(name: str) -> None:
        attempts.append(name)
        raise TransportError("permission denied")

    monkeypatch.setattr(run.bucket, "delete", refuse)
    await run.start(ADMIN)
    await run.mesh.publish(ADMIN, 3)
    await run.poll(1)
    await run.mesh.seal()
    await run.poll(32)
    assert 2 <= len(attempts) <= 7


@pytest.mark.parametrize("change", ["other chunks", "removed update counts again", "update without a delta"])
async def test_return_to_a_restore_point_uploads_a_snapshot(run: BucketRun, tmp_path: Path, change: str) -> None:
    """The deltas in the bucket do not lead to the chunks of such a manifest."""
    admin = await run.start(ADMIN)
    ledger = admin.ledger
    initial = ledger.manifest
    first, *_ = await run.mesh.publish(ADMIN, 2)
    await run.mesh.seal()
    point = ledger.replica
    if change == "other chunks":  # No signature covers the sum in a restore point.
        point = Replica(point.records, ledger.sums.open_sealed(initial))
    elif change == "removed update counts again":
        await run.mesh.decide(Retract((first.id,)))
    await run.poll(1)
    if change == "update without a delta":
        (lost,) = await run.mesh.publish(ADMIN, 1)
        point = ledger.replica
        ledger.store.blobs.delete(lost.body.delta_hash)

    await admin.admin.apply(None, point)
    await admin.buckets[0].upload_state()
    await run.mesh.stop(ADMIN)

    assert (tmp_path / name_manifest(ledger.manifest, "snapshots")).exists()
    newcomer = await run.join(NEWCOMER)
    assert get_digests(newcomer) == (ledger.records.digest, point.accumulator.digest)


async def test_lost_snapshot_that_no_deltas_replace_is_uploaded_by_a_node_that_never_saw_it(
    run: BucketRun, tmp_path: Path
) -> None:
    admin = await run.start(ADMIN)
    first, *_ = await run.mesh.publish(ADMIN, 3)
    await run.mesh.decide(Retract((first.id,)))
    await run.mesh.leave(ADMIN)
    path = tmp_path / name_manifest(admin.ledger.manifest, "snapshots")
    delete(path)
    await run.start(ADMIN)
    assert await run.poll(2, until=path.exists)


async def test_admin_who_is_no_member_repairs_the_bucket(run: BucketRun, tmp_path: Path) -> None:
    """No other node may have the files of a manifest that the admin has signed."""
    admin = await run.start(ADMIN)
    await run.mesh.publish(ADMIN, 3)
    await run.mesh.decide(AddSealer(peer_id(MEMBER)))
    await run.mesh.decide(BanKey(admin.id))
    await run.poll(2)
    assert not admin.context.is_member
    path = tmp_path / name_blob(admin.ledger.manifest.body.pages[0].hash)
    flip(path)
    assert await run.poll(1000, until=lambda: blake3(path.read_bytes()).hexdigest() == path.name)


async def test_oversized_genesis_does_not_stop_a_member(run: BucketRun, tmp_path: Path) -> None:
    await run.train()
    await run.mesh.stop(MEMBER)
    (tmp_path / "genesis").write_bytes(bytes(MAX_GENESIS_BYTES + 1))
    await run.start(NEWCOMER)
    assert run.has_converged(NEWCOMER)
    assert await run.poll(20, until=lambda: (tmp_path / "genesis").stat().st_size < MAX_GENESIS_BYTES)


async def test_unreadable_file_does_not_hide_the_other_records(
    run: BucketRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bad_name = "ab" * 32
    real_open = os.open

    def open_unless_bad(path: Any, *arguments: Any, **options: Any) -> int:
        if path == bad_name:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real_open(path, *arguments, **options)

    await run.train()
    (tmp_path / "updates" / bad_name).write_bytes(b"x")
    monkeypatch.setattr(os, "open", open_unless_bad)
    assert os.strerror(errno.EIO) in await run.try_to_join()
    assert run.has_converged(NEWCOMER)
