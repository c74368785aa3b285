"""`spikemesh status` tells the truth: by the lock and the clock, in 80 columns, at once."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from pathlib import Path

import msgspec
import pytest

from spikemesh.cli.commands.status import state
from spikemesh.files.lock import folder_lock
from spikemesh.node import BucketStatistics, NodeStatistics, PeerStatistics, Setback, TextStatistics
from spikemesh.node.statistics import AuthorStatistics, Loss
from spikemesh.run.folder import RunFolder
from tests.cli.conftest import Run
from tests.cli.test_live import statistics
from tests.hang import HANG_S

DAY_S = 86_400.0
AUTHOR = "ab" * 32


def long_and_hostile(time_s: float) -> NodeStatistics:
    """Everything that can stand there, as long as it may be."""
    name = "[/red]" + "W" * 26
    return msgspec.structs.replace(
        statistics(),
        time_s=time_s,
        run_name="\x1b[2J" + "n" * 60,
        peers=(PeerStatistics(id=AUTHOR, name=name, software="v" * 32, answers=True, silent_s=3.0, behind=2),),
        authors=(
            AuthorStatistics(id=AUTHOR, num_contributions=12),
            AuthorStatistics(id="0" * 64, num_contributions=36),
        ),
        waiting=(AUTHOR,) * 9,
        equivocating=(AUTHOR,),
        num_equivocating=1,
        signed_elsewhere=True,
        own_hidden=("1: you took it back",),
        is_full=True,
        buckets=(BucketStatistics(url="s3://" + "b" * 90, num_put=7, num_taken=8, problem="gone"),),
        volunteer=msgspec.structs.replace(
            statistics().volunteer,
            setbacks=(Setback(before=1.0, after=2.0, num_contributions=1, contributions=(f"{AUTHOR}:1",)),),
        ),
        text=TextStatistics(
            data="/home/" + "d" * 90,
            share="2/4",
            num_bytes=10**6,
            num_steps=9,
            num_tokens=2 * 10**6,
            covered=0.86,
            losses=(Loss(1, 3.0), Loss(2, 1.5)),
        ),
    )


@pytest.fixture
def node(tmp_path: Path) -> RunFolder:
    folder = RunFolder(tmp_path)
    folder.set_statistics(long_and_hostile(time.time() - 3 * DAY_S - 60))
    return folder


@pytest.mark.parametrize("columns", [80, 120])
def test_it_fits_the_terminal_and_loses_nothing(
    node: RunFolder, run: Run, monkeypatch: pytest.MonkeyPatch, columns: int
) -> None:
    """J10: with a bucket, the value column was empty."""
    monkeypatch.setenv("COLUMNS", str(columns))
    code, said, _ = run("status", node.path)
    shown = said.splitlines()[1:]  # the first names the folder
    assert code == 0 and max(map(len, shown)) <= columns and "\x1b" not in said
    text = "".join(line[15:].replace(" ", "") for line in shown)
    for whole in (
        "0" * 64,
        "b" * 90 + ":7recordsput,8taken;gone",
        "d" * 90 + ",share2of4:86%read",
        "[/red]" + "W" * 26,
    ):
        assert whole in text, whole
    assert {"trains no more", "do not count", "waiting", "signed twice", "full", "got worse"} <= {
        line[:15].strip() for line in shown
    }
    assert "lacked 2 records" in " ".join(said.split()) and "you 75 %" in said and "█▁" in said


def test_a_killed_node_is_stopped_whatever_it_said_last(node: RunFolder, run: Run) -> None:
    """J9: the ticket that it left behind made it "running" for ever."""
    node.ticket_path.write_text("left behind")
    assert "stopped, last seen 3 days ago" in run("status", node.path)[1]
    told = json.loads(run("status", node.path, "--json")[1])
    assert told["is_running"] is False and told["silent_s"] == pytest.approx(3 * DAY_S + 60, abs=HANG_S)
    with folder_lock(node.path):
        assert "running, but what it said last is of 3 days ago" in run("status", node.path)[1]
        node.set_statistics(long_and_hostile(time.time()))
        assert run("status", node.path)[1].splitlines()[0].endswith(": running")
        assert json.loads(run("status", node.path, "--json")[1])["is_running"] is True


def test_a_clock_that_was_set_back_is_doubted() -> None:
    assert "is it right?" in state(is_running=False, silent_s=-5 * DAY_S)
    assert state(is_running=False, silent_s=-0.5) == "stopped, last seen 0 seconds ago"


def test_after_the_run_it_says_where_the_model_is_and_what_to_do_with_it(node: RunFolder, run: Run) -> None:
    """J15."""
    done = long_and_hostile(time.time())
    assert "spikemesh generate" not in run("status", node.path)[1]
    node.set_statistics(msgspec.structs.replace(done, volunteer=msgspec.structs.replace(done.volunteer, state="done")))
    node.model_path.touch()
    said = "".join(run("status", node.path)[1].split())
    assert f"{node.model_path},of0secondsago" in said and f"spikemeshgenerate{node.path}" in said


def test_it_loads_neither_torch_nor_numpy(node: RunFolder) -> None:
    """It answers in 0.3 s, which each of them takes alone."""
    code = "import sys; from spikemesh.cli import main\ntry: main()\nfinally: print(*sys.modules, file=sys.stderr)"
    done = subprocess.run(
        [sys.executable, "-c", code, "status", node.path], capture_output=True, text=True, timeout=HANG_S
    )
    assert done.returncode == 0 and "stopped" in done.stdout
    assert not {"torch", "numpy", "rich", "cryptography", "iroh"} & set(done.stderr.split())


def test_a_terminal_that_knows_few_letters_gets_no_curve(node: RunFolder) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "spikemesh", "status", node.path],
        env={"PYTHONIOENCODING": "ascii"},
        capture_output=True,
        timeout=HANG_S,
    )
    assert done.returncode == 0 and b"1.500 nats per byte" in done.stdout and b"\\u" not in done.stdout
