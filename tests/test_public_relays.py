"""Tests, benchmarks and CI scripts turn the public relays off, because these are somebody else's servers."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from testbed.hang import HANG_S

ROOT = Path(__file__).parent.parent
VARIABLE = "SPIKEMESH_PUBLIC_RELAYS"
CI_PATHS = sorted((ROOT / ".ci").iterdir())


def test_tests_turn_public_relays_off() -> None:
    assert os.environ[VARIABLE] == "none"


@pytest.mark.long
def test_benchmarks_turn_public_relays_off() -> None:
    environment = {name: value for name, value in os.environ.items() if name != VARIABLE}
    command = [sys.executable, "-c", f"import benchmarks, os; print(os.environ['{VARIABLE}'])"]
    assert subprocess.check_output(command, cwd=ROOT, env=environment, text=True, timeout=HANG_S) == "none\n"


@pytest.mark.parametrize(
    "path", [*filter(Path.is_file, CI_PATHS), ROOT / ".ci/windows/wine"], ids=lambda path: path.name
)
def test_ci_scripts_turn_public_relays_off(path: Path) -> None:
    text = path.read_text()
    if path.name not in ("step", "requirements", "areas", "passed"):  # They start no node.
        assert re.search(rf'export {VARIABLE}=none\n|os\.environ.*{VARIABLE}("] = |=)"none"', text)
