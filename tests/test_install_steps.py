"""`make install` and `make develop` announce each slow step and report its progress."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
STEP = ROOT / ".ci" / "step"


@pytest.mark.long
def test_failed_step_reports_and_returns_its_exit_code() -> None:
    command = [sys.executable, STEP, "2/3", "9", "compiler", "sh", "-c", "exit 7"]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 7 and "[2/3] compiler: failed with code 7 in" in result.stdout


@pytest.mark.long
def test_every_slow_command_reports_progress() -> None:
    command = ["make", "--dry-run", "--always-make", "test", "develop", "wheel"]
    plan = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.splitlines()
    slow = [line for line in plan if any(words in line for words in ("pip install", "pip wheel", "-m venv"))]
    assert len(slow) >= 10 and all(".ci/step" in line for line in slow), plan
