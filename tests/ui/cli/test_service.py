"""Tests of the systemd unit in the volunteer's guide."""

from __future__ import annotations

import configparser
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from spikemesh.errors import CheckpointError, Divergence, ModerationError
from spikemesh.ui.cli.exit_codes import EXIT_CODES
from spikemesh.ui.cli.shutdown import MAX_SHUTDOWN_S
from testbed.hang import HANG_S
from tests.test_docs_examples import ROOT, check_spikemesh_call

GUIDE = (ROOT / "docs" / "how-to" / "volunteer.md").read_text("utf-8")
(UNIT,) = re.findall(r"^```ini\n(.*?)^```", GUIDE, re.MULTILINE | re.DOTALL)


def read_setting(name: str) -> list[str]:
    parser = configparser.ConfigParser(interpolation=None)
    parser.read_string(UNIT)
    return shlex.split(parser["Service"][name])


def test_unit_restarts_only_after_errors_that_may_go_away() -> None:
    specification = (ROOT / "docs" / "how-to" / "troubleshoot.md").read_text("utf-8")
    restarts = dict(re.findall(r"^\| (\d+) \|.*\| (yes|no) \|$", specification, re.MULTILINE))
    assert restarts.pop("0") == "no" and read_setting("Restart") == ["on-failure"]
    of_other_commands = (Divergence, CheckpointError, ModerationError)
    assert set(restarts) == {str(code) for code, kind, _ in EXIT_CODES if kind not in of_other_commands}
    assert set(read_setting("RestartPreventExitStatus")) == {code for code in restarts if restarts[code] == "no"}


def test_unit_waits_for_the_longest_shutdown() -> None:
    assert float(*read_setting("TimeoutStopSec")) > MAX_SHUTDOWN_S


@pytest.mark.long
def test_unit_is_valid(tmp_path: Path) -> None:
    program, *arguments = read_setting("ExecStart")
    assert arguments[0] == "join" and not [*check_spikemesh_call(arguments)]
    if verify := shutil.which("systemd-analyze"):
        (tmp_path / "spikemesh.service").write_text(UNIT.replace(program, sys.executable), encoding="utf-8")
        command = [verify, "--user", "--recursive-errors=no", "verify", tmp_path / "spikemesh.service"]
        environment = {"XDG_RUNTIME_DIR": str(tmp_path), "SPIKEMESH_PUBLIC_RELAYS": "none"}
        result = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, env=environment)
        assert result.returncode == 0 and not result.stderr, result.stderr
