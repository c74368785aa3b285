"""No announced record, decision or manifest is lost, despite crashes and disk errors."""

from __future__ import annotations

from pathlib import Path

import pytest

from testbed.machine import faults_library
from tests.swarm.store.conftest import folder  # noqa: F401  A RAM disk keeps the sweep fast.
from tests.swarm.store.preload import run_with_faults

pytestmark = pytest.mark.long


@pytest.mark.parametrize("fault", ["kill", "torn", "EIO", "ENOSPC"])
def test_fault_at_any_disk_call_leaves_a_consistent_history(
    tmp_path: Path,
    folder: Path,  # noqa: F811
    fault: str,
) -> None:
    output = run_with_faults(faults_library(tmp_path), "tests.swarm.node.crash_sweep", fault, folder.parent)
    num_calls, num_ended = map(int, output.split())
    assert num_calls > 100
    assert num_ended > 0.8 * num_calls
