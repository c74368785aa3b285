"""Tests of `spikemesh demo` as a whole."""

from __future__ import annotations

import re
import signal
import urllib.request
from pathlib import Path

import pytest

from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.ui.demo.runner import choose_folder
from spikemesh.ui.demo.swarm import GUESTS, KILLED, ORGANIZER, STEADY
from testbed.hang import HANG_S, wait_until
from tests.run.moderated import assert_no_secrets
from tests.support.cli_process import CliProcess
from tests.ui.cli.conftest import Run, run  # noqa: F401


def test_an_earlier_demo_is_kept(tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    monkeypatch.chdir(tmp_path)
    first = choose_folder()
    (first / ORGANIZER).mkdir(parents=True)
    assert choose_folder() == Path("runs/demo-2")
    code, _, err = run("demo", "--folder", first)
    assert code != 0 and "--folder" in err and list(first.rglob("*")) == [first / ORGANIZER]


@pytest.mark.long
def test_every_guest_helps_to_train_one_model(tmp_path: Path) -> None:
    folder = tmp_path / "demo"
    with CliProcess("demo", "--folder", folder) as process:
        url = process.read_until("Live dashboard").split()[-1]
        process.read_until("is killed")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"{url}metrics", timeout=HANG_S) as response:
            assert b"spikemesh_up 1.0" in response.read()
        out = process.stdout.read()  # The demo itself detects a stall.
    assert process.returncode == 0

    [digest] = {read_merged_weights(folder / name).digest.hex() for name in (ORGANIZER, *GUESTS)}
    assert digest[:12] in out
    first_loss, last_loss = re.search(r"from (\S+) to (\S+) bits", out).groups()
    assert float(last_loss) < 0.8 * float(first_loss)
    for name in GUESTS:
        guest = RunFolder(folder / name).read_statistics()
        assert guest.role == "guest" and guest.num_own_tokens > 0
        assert guest.num_starts == (2 if name == KILLED else 1)
    assert STEADY in (folder / f"{ORGANIZER}-site" / "index.html").read_text("utf-8")
    files = [path for path in folder.rglob("*") if path.is_file() and path.suffix != ".key"]
    assert_no_secrets(RunFolder(folder / ORGANIZER), out, *files)


@pytest.mark.long
@pytest.mark.parametrize("is_killed", [False, True])
def test_no_node_outlives_the_demo(tmp_path: Path, is_killed: bool) -> None:
    nodes = [RunFolder(tmp_path / "demo" / name) for name in (ORGANIZER, STEADY, KILLED)]
    with CliProcess("demo", "--folder", tmp_path / "demo") as process:
        wait_until(lambda: all(node.read_statistics() for node in nodes), lambda: "the nodes start")
        if is_killed:
            process.kill()
        else:
            process.send_signal(signal.SIGINT)
            assert process.wait(HANG_S) == 130
    wait_until(lambda: not any(node.is_running for node in nodes), lambda: "the nodes exit")
