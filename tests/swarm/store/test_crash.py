"""Tests that acknowledged writes survive a kill or an I/O error at any system call, and that retries succeed."""

from __future__ import annotations

import contextlib
import os
import random
import subprocess
import sys
import time
from pathlib import Path

import pytest
from blake3 import blake3

from spikemesh.swarm.store import Store
from testbed.hang import HANG_S
from testbed.machine import faults_library
from tests.swarm.store import killed_worker
from tests.swarm.store.samples import make_record
from tests.swarm.store.trace import parse_calls

HERE = Path(__file__).parent
ROOT = HERE.parents[2]


@pytest.fixture(scope="module")
def faults(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return faults_library(tmp_path_factory.mktemp("faults"))


def run_crash(faults: Path, mode: str, folder: Path) -> bytes:
    result = subprocess.run(
        [sys.executable, "-m", "tests.swarm.store.crash", mode, folder.parent],
        cwd=ROOT,
        env=os.environ | {"LD_PRELOAD": str(faults)},
        capture_output=True,
        timeout=HANG_S,
    )
    assert result.returncode == 0, result.stderr.decode()
    return result.stdout


@pytest.mark.parametrize("mode", ["kill", pytest.param("torn", marks=pytest.mark.long)])
def test_kill_at_any_call_loses_no_acknowledged_write(faults: Path, mode: str, folder: Path) -> None:
    assert int(run_crash(faults, mode, folder)) > 100


@pytest.mark.long
@pytest.mark.parametrize("mode", ["EIO", "EIO+", "ENOSPC", "ENOSPC+", "EDQUOT+", "EFBIG+"])
def test_error_at_any_call_changes_nothing_and_retry_succeeds(faults: Path, mode: str, folder: Path) -> None:
    num_calls, num_failed = map(int, run_crash(faults, mode, folder).split())
    assert num_calls > 100
    assert num_failed > 0.8 * num_calls  # SQLite may ignore the other errors, as in a WAL checkpoint.


@pytest.mark.long
def test_writes_are_synced_before_acknowledgment(faults: Path, folder: Path) -> None:
    """Files are synced before a rename, and renames before an acknowledgment, also just after a kill and restart."""
    unsynced: set[str] = set()
    num_acknowledged = num_runs = 0
    for call in parse_calls(run_crash(faults, "trace", folder)):
        path = call.path
        parent = str(Path(call.path).parent)
        if call.name == "new":
            unsynced.clear()
            num_runs += 1
        elif call.name in ("write", "truncate"):
            unsynced.add(path)
        elif call.name == "sync":
            unsynced.discard(path)
        elif call.name in ("create", "mkdir") and not path.endswith(".unfinished"):  # Temporary files may be lost.
            unsynced.add(parent)
        elif call.name == "unlink":
            unsynced.discard(path)
            assert path.removesuffix("-wal").removesuffix("-journal") not in unsynced, f"{path} is still needed"
        elif call.name == "rename":
            assert path not in unsynced, f"{path} is renamed, but its data is not synced"
            unsynced.add(str(Path(call.target).parent))
        elif call.name == "acknowledge":
            num_acknowledged += 1
            missing = {name for name in unsynced if not name.endswith("node.sqlite")}  # SQLite's logs cover this file.
            assert not missing, f"run {num_runs}, {path}: acknowledged before {missing} is synced"
    assert num_runs > 100
    assert num_acknowledged >= 13 * num_runs


@pytest.mark.long
def test_store_survives_kills_at_random_times(folder: Path) -> None:
    """Send SIGKILL to a worker process after a few records and a random delay, eight times."""
    num_done = 0
    for seed in range(8):
        worker = subprocess.Popen(
            [sys.executable, "-m", "tests.swarm.store.killed_worker", folder], cwd=ROOT, stdout=subprocess.PIPE
        )
        assert worker.stdout is not None
        worker.stdout.readline()  # The worker has opened the store.
        rng = random.Random(seed)
        output = [worker.stdout.readline() for _ in range(rng.randint(0, 5))]
        time.sleep(rng.uniform(0.0, 0.02))
        worker.kill()
        with contextlib.closing(worker.stdout) as lines:
            output += lines.read().splitlines(keepends=True)
        num_done = max([num_done, *(int(line) for line in output if line.endswith(b"\n"))])
        worker.wait()
        num_done = check_after_kill(folder, num_done)
    assert num_done > 8


def check_after_kill(folder: Path, num_acknowledged: int) -> int:
    with Store.open(folder) as store:
        num_sealed = killed_worker.count_sealed(store)
        num_records = num_sealed + len(store.records())
        assert num_records in (num_acknowledged, num_acknowledged + 1)
        assert store.records() == [make_record(number) for number in range(num_sealed + 1, num_records + 1)]
        assert store.get_value("manifest") == (killed_worker.make_manifest(num_sealed) if num_sealed else None)
        for number in range(1, num_records + 1):
            store.blobs.get(blake3(killed_worker.make_blob(number)).digest())
        return num_records
