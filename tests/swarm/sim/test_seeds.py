"""A simulation depends only on its seed, and not on the process or on PYTHONHASHSEED."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from testbed.hang import HANG_S
from testbed.simulator import simulate

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[3]


def simulate_in_subprocess(seed: int, hash_seed: int) -> str:
    """Run the chaos scenario in a subprocess and return its printed result."""
    code = f"from testbed.simulator import simulate; print(simulate('chaos', num_nodes=40, seed={seed}))"
    environment = {**os.environ, "PYTHONHASHSEED": str(hash_seed)}
    output = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, env=environment, text=True, timeout=HANG_S)
    return output.strip()


def test_same_seed_gives_the_same_trace_across_processes() -> None:
    assert simulate_in_subprocess(3, hash_seed=1) == simulate_in_subprocess(3, hash_seed=2) != ""


@pytest.mark.parametrize("name", ["chaos", "flapping-peer"])
def test_different_seeds_give_different_traces(name: str) -> None:
    traces = {simulate(name, num_nodes=20 if name == "chaos" else 4, seed=seed).trace for seed in (1, 2)}
    assert len(traces) == 2
