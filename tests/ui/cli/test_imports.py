"""Commands start quickly, because they import only the libraries that they need."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from spikemesh.run.folder import RunFolder
from testbed.hang import HANG_S
from tests.ui.cli.test_status import make_worst_case_statistics

pytestmark = pytest.mark.long

UNNEEDED = {
    "merge --help": {"torch", "numpy", "safetensors"},
    "status .": {"torch", "numpy", "rich", "cryptography", "iroh"},
    "generate --length 3": {"torch", "asyncio", "ssl"},
    "eval storybook --data text.txt": {"torch"},
    "doctor --set bind=127.0.0.1:0": {"torch"},
}


@pytest.mark.parametrize("command", UNNEEDED)
def test_command_skips_slow_imports(command: str, tmp_path: Path) -> None:
    RunFolder(tmp_path).write_statistics(make_worst_case_statistics(0))
    (tmp_path / "text.txt").write_text("Once upon a time")
    code = "import sys; from spikemesh.ui.cli import main\ntry: main()\nfinally: print(*sys.modules, file=sys.stderr)"
    arguments = [sys.executable, "-c", code, *command.split()]
    result = subprocess.run(arguments, cwd=tmp_path, capture_output=True, encoding="utf-8", timeout=HANG_S, check=True)
    assert not UNNEEDED[command] & set(result.stderr.split())
