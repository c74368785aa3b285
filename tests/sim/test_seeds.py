"""A simulation depends only on its seed, and not on the process or on PYTHONHASHSEED."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import Any

import pytest

from spikemesh.sim import simulate
from tests.hang import HANG_S


def simulate_in_subprocess(seed: int, hash_seed: int) -> dict[str, Any]:
    """Run the chaos scenario in a subprocess and return its JSON result."""
    command = [sys.executable, "-m", "spikemesh", "simulate", "--scenario", "chaos", "--nodes", "40", "--json"]
    environment = {**os.environ, "PYTHONHASHSEED": str(hash_seed)}
    result = subprocess.run(
        [*command, "--seed", str(seed)], env=environment, capture_output=True, text=True, timeout=HANG_S, check=True
    )
    outcome: dict[str, Any] = json.loads(result.stdout)
    return outcome


def test_same_seed_gives_the_same_trace_across_processes() -> None:
    first, second = simulate_in_subprocess(3, hash_seed=1), simulate_in_subprocess(3, hash_seed=2)
    assert first == second
    assert first["trace"] == simulate("chaos", num_nodes=40, seed=3).trace


@pytest.mark.parametrize("name", ["chaos", "flapping-peer"])
def test_different_seeds_give_different_traces(name: str) -> None:
    traces = {simulate(name, num_nodes=20 if name == "chaos" else 4, seed=seed).trace for seed in (1, 2, 3)}
    assert len(traces) == 3
