"""Tests that acknowledged writes survive a kill or an I/O error at any system call, and that retries succeed."""

from __future__ import annotations

from pathlib import Path

import pytest

from testbed.machine import faults_library
from tests.swarm.store.preload import run_with_faults
from tests.swarm.store.trace import parse_calls

MIN_CALLS = 50
"""The workload makes about twice as many system calls. Fewer would mean that the faults are not being injected."""


@pytest.fixture(scope="module")
def faults(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return faults_library(tmp_path_factory.mktemp("faults"))


def run_crash(faults: Path, mode: str, folder: Path) -> bytes:
    return run_with_faults(faults, "tests.swarm.store.crash", mode, folder.parent)


@pytest.mark.parametrize("mode", ["kill", pytest.param("torn", marks=pytest.mark.long)])
def test_kill_at_any_call_loses_no_acknowledged_write(faults: Path, mode: str, folder: Path) -> None:
    assert int(run_crash(faults, mode, folder)) > MIN_CALLS


@pytest.mark.long
@pytest.mark.parametrize("mode", ["EIO", "EIO+", "ENOSPC", "ENOSPC+", "EDQUOT+", "EFBIG+"])
def test_error_at_any_call_changes_nothing_and_retry_succeeds(faults: Path, mode: str, folder: Path) -> None:
    num_calls, num_failed = map(int, run_crash(faults, mode, folder).split())
    assert num_calls > MIN_CALLS
    assert num_failed > 0.8 * num_calls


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
        elif call.name == "rename":
            assert path not in unsynced, f"{path} is renamed, but its data is not synced"
            unsynced.add(str(Path(call.target).parent))
        elif call.name == "acknowledge":
            num_acknowledged += 1
            assert not unsynced, f"run {num_runs}, {path}: acknowledged before {unsynced} is synced"
    assert num_runs > MIN_CALLS
    assert num_acknowledged >= 13 * num_runs
