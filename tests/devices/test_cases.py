"""Run each file of cases in a process of its own, because the stand-in for a GPU cannot be removed from torch."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from testbed.cuda.card import RTX_3060_TI, Card
from testbed.hang import HANG_S

pytestmark = pytest.mark.long


@pytest.mark.parametrize("name", ["worker_cases.py", "sharing_cases.py", "organizer_cases.py"])
def test_cases_on_the_stand_in(name: str, tmp_path: Path) -> None:
    environment = os.environ | Card.create(tmp_path / "card", RTX_3060_TI).environment
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", Path(__file__).with_name(name)]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=2 * HANG_S)
    assert result.returncode == 0, result.stdout + result.stderr
