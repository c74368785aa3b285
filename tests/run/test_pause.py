"""Tests for pausing training on request, by the hour, on battery and on a busy machine. All clocks are simulated."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

import spikemesh
from spikemesh.notices import Code
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.pause import BATTERY_PERIOD_S, Pause, PausePolicy, read_pause, write_pause
from spikemesh.utils.files.lock import folder_lock
from spikemesh.utils.system.power import POWER_VARIABLE
from testbed import hang
from testbed.volunteers.join import create_fake_run
from tests.run.config.test_parsing import HOUR_S, MIDNIGHT_S
from tests.ui.cli.conftest import Run


def test_pause_expires_by_wall_clock_despite_clock_changes(tmp_path: Path) -> None:
    """A pause can expire during a suspend, and a clock that was years ahead does not cause a pause of years."""
    write_pause(tmp_path, Pause(MIDNIGHT_S, 2 * HOUR_S))
    hours = {-30_000: False, -1: True, 0: True, 1.9: True, 2: False, 9: False}
    assert {at: read_pause(tmp_path, MIDNIGHT_S + at * HOUR_S) is not None for at in hours} == hours
    write_pause(tmp_path, Pause(MIDNIGHT_S))
    assert read_pause(tmp_path, 0.0) is not None and read_pause(tmp_path, 2 * MIDNIGHT_S) is not None
    write_pause(tmp_path, None)
    write_pause(tmp_path, None)
    assert read_pause(tmp_path, MIDNIGHT_S) is None


@pytest.mark.parametrize("damaged", ["", "[]", '{"since_s":1e300}', '{"since_s":1,"for_s":-1}', "\0"])
def test_damaged_pause_file_is_ignored(tmp_path: Path, damaged: str) -> None:
    (tmp_path / "pause.json").write_text(damaged)
    assert read_pause(tmp_path, 1.0) is None


def test_pause_policy_reports_each_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = MIDNIGHT_S + 12 * HOUR_S
    idle = Mock(find_busy_part=lambda: None)
    pauses = PausePolicy(tmp_path, "22-7", idle, lambda: now_s, pause_on_battery=True)
    write_pause(tmp_path, Pause(now_s))
    assert pauses.get_reason().code == Code.PAUSED_ON_REQUEST
    write_pause(tmp_path, None)
    assert pauses.get_reason().fields == {"next_start": "22:00"}
    now_s += 11 * HOUR_S  # The laptop was suspended.
    assert pauses.get_reason() is None

    monkeypatch.setenv(POWER_VARIABLE, "battery")
    now_s += BATTERY_PERIOD_S
    assert pauses.get_reason().code == Code.PAUSED_ON_BATTERY
    assert PausePolicy(tmp_path).get_reason() is None  # `attach` uses this one.
    monkeypatch.setenv(POWER_VARIABLE, "mains")
    now_s -= 60  # The clock was set back.
    assert pauses.get_reason() is None

    idle.find_busy_part = lambda: "GPU"
    assert pauses.get_reason().code == Code.PAUSED_WHILE_BUSY


@pytest.mark.long
def test_node_stops_cleanly_at_its_time_limit(run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    folder = create_fake_run(tmp_path)
    limits_s = {"2h": 0.1}
    monkeypatch.setattr("spikemesh.run.join.parse_duration", limits_s.__getitem__)
    # The second start uses the saved options.
    for flags in (["--set=for=2h", "--hours", "22-7", "--max-mbit", "2"], []):
        for _ in range(6):
            code, out, _ = run("join", folder.path, "--no-train", "--bind", "127.0.0.1:0", *flags)
            if "stopped with" in out:
                break
            limits_s["2h"] *= 3  # On a busy machine, the limit passes before the node has started.
        assert code == 0 and "this node sends at most 2 Mbit/s; stops after 2h" in out
        assert out.index("reached the time limit of 2h") < out.index("stopped with")
    run("config", folder.path, "--unset", "for", "--unset", "max-mbit")
    assert folder.read_config() == NodeConfig(train=False, bind="127.0.0.1:0", hours="22-7")


@pytest.mark.long
def test_pause_and_resume_commands(run: Run, tmp_path: Path) -> None:
    folder = create_fake_run(tmp_path / "node")
    assert "the node was not paused" in run("resume", folder.path)[1]
    code, out, _ = run("pause", folder.path, "--for", "2h")
    assert code == 0 and "the node is not running" in out and f"spikemesh resume {folder.path}" in out
    assert folder.read_pause() is not None
    with spikemesh.join(folder.path, train=False, bind="127.0.0.1:0") as node_run:
        hang.wait_until(lambda: node_run.statistics() is not None, lambda: "waiting for the first statistics")
        assert "spikemesh resume" in " ".join(run("status", folder.path)[1].split())
        assert "nothing to train" in run("resume", folder.path)[1]
    assert "spikemesh resume" not in run("status", folder.path)[1]
    folder.write_config(NodeConfig())
    for role, message in (("member", "training resumed"), ("banned", "--new-identity")):
        folder.write_statistics(msgspec.structs.replace(folder.read_statistics(), role=role))
        node_run.pause()
        with folder_lock(folder.path):
            assert message in run("resume", folder.path)[1]
    with pytest.raises(ValueError, match="more than 0 seconds"):
        node_run.pause(-1)
    for subcommand in ("pause", "resume"):
        assert run(subcommand, tmp_path)[0] == 3 and not (tmp_path / "pause.json").exists()
