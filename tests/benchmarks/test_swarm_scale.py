"""Run the scale benchmark on small swarms, and check its committed results."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from benchmarks import ROOT
from testbed.hang import HANG_S

RESULTS = ROOT / "benchmarks" / "results"


@pytest.mark.long
def test_small_swarms_meet_the_targets() -> None:
    command = [sys.executable, "-m", "benchmarks", "swarm_scale", "--nodes", "10", "50"]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=HANG_S, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    lines = {line["name"]: line for line in map(json.loads, process.stdout.splitlines())}
    for size in (10, 50):
        assert lines[f"nodes{size}.median_periods_to_99"]["value"] > 0
        assert 0 < lines[f"nodes{size}.repeated"]["value"] <= 3
        assert 0 < lines[f"nodes{size}.control_idle"]["value"] < lines[f"nodes{size}.control_busy"]["value"]


def test_committed_results_meet_the_targets_up_to_ten_thousand_nodes() -> None:
    document = json.loads((RESULTS / "swarm_scale.json").read_text())
    lines = {line["name"]: line for line in document["results"]}
    assert {"nodes10.periods_to_99", "nodes10000.periods_to_99", "growth.control_idle", "growth.control_busy"} <= set(
        lines
    )
    assert all(line["holds"] for line in lines.values())
    assert (RESULTS / "swarm_scale.svg").stat().st_size > 1000
