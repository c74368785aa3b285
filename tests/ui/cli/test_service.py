"""Tests that `spikemesh service` prints a valid systemd unit for any folder name."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.hang import HANG_S
from tests.ui.cli.conftest import Run
from tests.volunteers.join import create_fake_run


@pytest.mark.parametrize(
    ("name", "written"), [("node", "node"), ('a b%c$d"é\n', r"a b%%c$$d\x22é\x0a")], ids=["plain", "odd"]
)
def test_unit_is_valid_and_quotes_folder(run: Run, tmp_path: Path, name: str, written: str) -> None:
    folder = create_fake_run(tmp_path / name).path
    code, unit, _ = run("service", folder)
    assert code == 0
    assert f'ExecStart="{sys.executable}" -m spikemesh join "{tmp_path}/{written}"\n' in unit
    if verify := shutil.which("systemd-analyze"):
        (tmp_path / "spikemesh.service").write_text(unit, encoding="utf-8")
        command = [verify, "--user", "--recursive-errors=no", "verify", tmp_path / "spikemesh.service"]
        result = subprocess.run(
            command, capture_output=True, text=True, timeout=HANG_S, env={"XDG_RUNTIME_DIR": str(tmp_path)}
        )
        assert result.returncode == 0 and not result.stderr, result.stderr
