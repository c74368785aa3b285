"""Run the scale benchmark on small swarms."""

from __future__ import annotations

import json
import math
import subprocess
import sys

from benchmarks import ROOT
from testbed.hang import HANG_S


def test_gossip_is_fast_and_repeats_little() -> None:
    command = [sys.executable, "-m", "benchmarks", "swarm_scale", "--nodes", "10", "50"]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=HANG_S, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    lines = {line["name"]: line for line in map(json.loads, process.stdout.splitlines())}
    for size in (10, 50):
        assert 0 < lines[f"nodes{size}.periods_to_99"]["value"] <= 1.5 * math.log2(size)
        assert 0 < lines[f"nodes{size}.repeated"]["value"] <= 3
        assert 0 < lines[f"nodes{size}.control_idle"]["value"] < lines[f"nodes{size}.control_busy"]["value"]
