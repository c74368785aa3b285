"""No announced record, decision or manifest is lost, despite crashes and disk errors."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from testbed.hang import HANG_S
from testbed.machine import faults_library
from tests.swarm.store.conftest import folder  # noqa: F401  A RAM disk keeps the sweep fast.

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("fault", ["kill", "torn", "EIO", "ENOSPC"])
def test_fault_at_any_disk_call_leaves_a_consistent_history(
    tmp_path: Path,
    folder: Path,  # noqa: F811
    fault: str,
) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tests.swarm.node.crash_sweep", fault, folder.parent],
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
