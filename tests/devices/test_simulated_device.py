"""Run the tests of `simulated_cases.py` in a process of their own, because a torch backend cannot be unregistered."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from testbed.hang import HANG_S

pytestmark = pytest.mark.long


def test_workers_on_a_simulated_device() -> None:
    cases = Path(__file__).with_name("simulated_cases.py")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", cases]
    result = subprocess.run(command, capture_output=True, text=True, timeout=2 * HANG_S)
    assert result.returncode == 0, result.stdout + result.stderr
