"""The command line in a real console, which Wine attaches to a pseudo-terminal. Keys arrive as they do on Windows."""

from __future__ import annotations

import urllib.request
from pathlib import Path

import pexpect
import pytest

from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.merged_weights import read_records
from testbed.hang import HANG_S
from testbed.installer import windows
from testbed.simulator.fixtures import make_delta
from testbed.volunteers.join import create_fake_run
from tests.run.moderated import add_update


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    run = create_fake_run(tmp_path / "Zoë's run")
    run.write_config(NodeConfig(bind="127.0.0.1:0"))
    add_update(run, 1, make_delta(1))
    return run.path


def start_in_console(*arguments: str | Path) -> pexpect.spawn:
    program, *words = windows.build_command([*windows.SPIKEMESH, *arguments])
    return pexpect.spawn(program, words, timeout=HANG_S, encoding="utf-8", dimensions=(50, 250))


def wait_for_exit(console: pexpect.spawn) -> int:
    console.expect(pexpect.EOF)
    return int(console.wait())


def test_node_shows_a_status_line_and_stops_on_ctrl_c(folder: Path) -> None:
    with start_in_console("join", folder, "--no-train", "--name", "Zoë") as console:
        console.expect("secret")
        console.expect("alone")
        console.sendintr()
        console.expect("shutting")
        console.expect("stopped")
        assert wait_for_exit(console) == 0
    assert not (folder / "ticket").exists()


def test_dashboard_serves_until_ctrl_c(folder: Path) -> None:
    with start_in_console("dashboard", folder, "--bind", "127.0.0.1:0") as console:
        console.expect(r"http://[\d.:]+/")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"{console.after}metrics", timeout=HANG_S) as response:
            assert b"spikemesh_up 0.0" in response.read()
        console.sendintr()
        assert wait_for_exit(console) == 0


def test_admin_is_asked_in_a_console(folder: Path) -> None:
    (update,) = read_records(folder)
    with start_in_console("admin", "retract", folder, update.id.hex()) as console:
        console.expect(r"Continue\?")
        console.send("y\r")
        assert wait_for_exit(console) == 0
    assert read_records(folder).num_visible == 0
