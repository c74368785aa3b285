"""Check that transformers and diffusers load every merged folder with the right values."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from benchmarks import ROOT
from testbed.hang import HANG_S

COMMAND = [sys.executable, "-m", "benchmarks", "loaders"]


@pytest.mark.long
def test_merged_folders_load_with_correct_values() -> None:
    process = subprocess.run(COMMAND, cwd=ROOT, capture_output=True, text=True, timeout=2 * HANG_S, check=False)
    lines = [json.loads(line) for line in process.stdout.splitlines()]
    assert lines, process.stderr[-2000:]
    assert [line for line in lines if not line["holds"]] == []
    assert process.returncode == 0 and len(lines) > 60
