"""A key never reuses a sequence number and no announced record is lost, despite crashes and disk errors."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from spikemesh.errors import InvalidData, StoreBusy
from spikemesh.node import Node, Signer
from spikemesh.node.signing_log import SigningLog
from spikemesh.sim.fixtures import make_contribution, make_identity
from tests.hang import HANG_S
from tests.machine import faults_library
from tests.node.cluster import Cluster, get_digests, run_in_cluster
from tests.node.test_bucket import make_bucket_store
from tests.node.test_bucket import start_bucket_node as start_with_bucket
from tests.node.test_volunteer import make_volunteer
from tests.store.conftest import folder  # noqa: F401  A RAM disk keeps the sweep fast.

ROOT = Path(__file__).parent.parent.parent


@pytest.mark.parametrize("fault", ["kill", "torn", "EIO", "ENOSPC"])
def test_fault_at_any_disk_call_leaves_a_consistent_history(
    tmp_path: Path,
    folder: Path,  # noqa: F811
    fault: str,
) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tests.node.crash_sweep", fault, folder.parent],
        cwd=ROOT,
        env=os.environ | {"LD_PRELOAD": str(faults_library(tmp_path)), "OPENBLAS_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=HANG_S,
    )
    assert done.returncode == 0, done.stderr
    num_calls, num_ended = map(int, done.stdout.split())
    assert num_calls > 100
    assert num_ended > 0.8 * num_calls  # SQLite may ignore the other faults, such as those in a WAL checkpoint.


def test_sequence_number_cannot_be_signed_twice(tmp_path: Path) -> None:
    signer = Signer.create(tmp_path, make_identity(1))
    first, conflicting = make_contribution(1, 1)[0], make_contribution(1, 1, weight=7)[0]
    assert signer.sign(first.body) == first
    for instance in (signer, Signer.open(tmp_path, make_identity(1))):
        assert instance is not None and instance.last_record == first.wire
        with pytest.raises(ValueError, match="sequence number must be greater than 1"):
            instance.sign(conflicting.body)


def test_second_signer_in_a_folder_is_detected_without_a_lock(tmp_path: Path) -> None:
    one, other = Signer.create(tmp_path, make_identity(1)), Signer.open(tmp_path, make_identity(1))
    assert other is not None
    seen = one.sign(make_contribution(1, 1)[0].body)
    assert seen is not None
    with pytest.raises(StoreBusy, match="a second node is running in this folder"):
        other.sign(make_contribution(1, 1, weight=7)[0].body)
    with pytest.raises(StoreBusy):
        other.detect_duplicate_key([seen])


def test_foreign_record_stops_signing_permanently(tmp_path: Path) -> None:
    signer = Signer.create(tmp_path, make_identity(1))
    own = signer.sign(make_contribution(1, 1)[0].body)
    assert own is not None
    assert not signer.detect_duplicate_key([own, make_contribution(2, 9)[0]])
    assert signer.detect_duplicate_key([make_contribution(1, 5)[0]]) and not signer.detect_duplicate_key(
        [make_contribution(1, 6)[0]]
    )
    for instance in (signer, Signer.open(tmp_path, make_identity(1))):
        assert instance is not None and instance.foreign_seq == 5
        assert instance.sign(make_contribution(1, 7)[0].body) is None


def test_corrupt_signing_log_is_rejected(tmp_path: Path) -> None:
    signed = SigningLog(((1, bytes(32)), (3, b"\1" * 32)), b"wire", (2, b"\2" * 32))
    data = signed.to_bytes()
    assert SigningLog.from_bytes(data) == signed
    for offset in range(len(data)):
        with pytest.raises(InvalidData):
            SigningLog.from_bytes(data[:offset])
        with pytest.raises(InvalidData):
            SigningLog.from_bytes(data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :])
    make_identity(1).signing_log_path(tmp_path).write_bytes(data[:-2])
    assert Signer.open(tmp_path, make_identity(1)) is None


@pytest.mark.parametrize("backend", ["peer", "bucket"])
def test_restored_backup_does_not_reuse_a_sequence_number(tmp_path: Path, backend: str) -> None:
    """The restored node meets its peer just before it first signs, with no gossip period in between."""

    async def scenario(cluster: Cluster) -> None:
        node, backup = tmp_path / "node-2", tmp_path / "backup"

        async def start(number: int, *contacts: Node) -> Node:
            return (
                await start_with_bucket(cluster, number, make_bucket_store(cluster))
                if backend == "bucket"
                else await cluster.start(number, *contacts)
            )

        first = await start(1)
        for num_rounds in (2, 4):
            second = await start(2, first)
            await make_volunteer(cluster, second, 2, num_rounds=num_rounds)[0].run()
            await cluster.wait_until_equal(first, second)
            await cluster.stop(2)
            if not backup.exists():
                shutil.copytree(node, backup)
        before = get_digests(first)
        shutil.rmtree(node)
        backup.rename(node)
        restored = await start(2)
        if backend == "peer":
            restored.peers.add(first.transport.address)
            assert await restored.gossip.greet(first.transport.address)
        worker, _ = make_volunteer(cluster, restored, 2, num_rounds=6)
        await worker.run()
        assert worker.statistics().state == "stopped" and restored.has_duplicate_key
        await cluster.wait_until_equal(first, restored)
        assert get_digests(first) == before

    run_in_cluster(tmp_path, scenario)
