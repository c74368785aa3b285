"""`make install` and `make develop` announce each slow step and report its progress."""

from __future__ import annotations

import runpy
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
STEP = ROOT / ".ci" / "step"


@pytest.mark.long
def test_step_is_reported_before_and_after_it_runs() -> None:
    result = subprocess.run([sys.executable, STEP, "1/3", "75", "torch", "echo", "hi"], capture_output=True, text=True)
    before, output, after = result.stdout.splitlines()
    assert before == "[1/3] torch: usually takes about 1 min 15 s" and output == "hi"
    assert after.startswith("[1/3] torch: done in") and result.returncode == 0


@pytest.mark.long
def test_failed_step_reports_and_returns_its_exit_code() -> None:
    command = [sys.executable, STEP, "2/3", "9", "compiler", "sh", "-c", "exit 7"]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 7 and "[2/3] compiler: failed with code 7 in" in result.stdout


@pytest.mark.parametrize(
    ("elapsed_s", "expected"),
    [
        (10, "10 s, about 1 min 05 s left"),
        (74.9, "1 min 15 s, slower than usual, still running"),
        (200, "3 min 20 s, slower than usual, still running"),
    ],
)
def test_time_left(elapsed_s: float, expected: str) -> None:
    assert runpy.run_path(str(STEP))["format_progress"](elapsed_s, 75.0) == expected


@pytest.mark.long
def test_every_slow_command_reports_progress() -> None:
    command = ["make", "--dry-run", "--always-make", "test", "develop", "wheel"]
    plan = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.splitlines()
    slow = [line for line in plan if any(words in line for words in ("pip install", "pip wheel", "-m venv"))]
    assert len(slow) >= 10 and all(".ci/step" in line for line in slow), plan
