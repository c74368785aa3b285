"""Tests that `spikemesh status` is accurate, fits in 80 columns and starts quickly."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import msgspec
import pytest

from spikemesh.notices import Code, Notice
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.public_statistics import AggregatorStatistics, GuestStatistics, ScreenedGuest, TokenSum
from spikemesh.run.monitor.statistics import (
    BucketStatistics,
    DatasetStatistics,
    LossPoint,
    NodeStatistics,
    PeerStatistics,
    WorkerShare,
)
from spikemesh.ui.cli.commands.status import describe_state
from spikemesh.utils.files.lock import folder_lock
from testbed.hang import HANG_S
from tests.ui.cli.conftest import Run
from tests.ui.demo.statistics import EQUAL, make_statistics, make_troubled_sealing

DAY_S = 86_400.0
AUTHOR = "ab" * 32


def make_worst_case_statistics(time_s: float) -> NodeStatistics:
    """Return statistics with every field filled, using the longest values and terminal control codes."""
    name = "[/red]" + "W" * 26
    return msgspec.structs.replace(
        make_statistics(),
        time_s=time_s,
        run_name="\x1b[2J" + "n" * 60,
        peers=(
            PeerStatistics(
                id=AUTHOR,
                name=name,
                version="v" * 32,
                is_reachable=True,
                since_last_seen_s=3.0,
                num_records_behind=2,
                route="relayed",
            ),
        ),
        workers=(
            WorkerShare(id=AUTHOR, num_updates=12),
            WorkerShare(id="0" * 64, num_updates=36),
        ),
        signers_missing_deltas=(AUTHOR,) * 9,
        retracted_updates=(AUTHOR,) * 9,
        role="revoked",
        invite=name,
        sealing=make_troubled_sealing(name),
        guest=GuestStatistics(
            num_credited_updates=21,
            num_credited_tokens=10**9,
            num_submitted=30,
            num_pending_tokens=5000,
            unused_tokens={"lost": 700, "copy": 20},
        ),
        aggregator=AggregatorStatistics(
            num_guests=200,
            num_recent=40,
            num_recent_tokens=4000,
            num_recent_used_tokens=3600,
            tokens=TokenSum(num_credited_tokens=900, num_pending_tokens=50, unused_tokens={"lost": 7, "harmful": 2}),
            main_reason="low reputation",
            screened=(ScreenedGuest(id=AUTHOR, name="\x1b[2J\n", reputation=-0.75, num_rejected=5, reason="empty"),),
        ),
        budget_bytes=4 * 10**9,
        unsealed_bytes=10**9,
        num_reversible=7,
        reversible_since_s=time_s - DAY_S,
        buckets=(BucketStatistics(url="s3://" + "b" * 90, num_uploaded=7, num_downloaded=8, error="gone"),),
        worker=msgspec.structs.replace(
            make_statistics().worker,
            num_unpublished=2,
            notices=(
                Notice(Code.UPDATE_NOT_MERGED, "info", "withheld: \x1b[2J" + "r" * 90),
                Notice.warning(
                    Code.LOSS_RISEN,
                    "the loss has risen from 1.443 bpb to 2.885 bpb",
                    hint="Run `spikemesh admin log run --measure`.",
                ),
            ),
        ),
        dataset=DatasetStatistics(
            name="/home/" + "d" * 90,
            num_bytes=10**6,
            num_steps=9,
            num_tokens=5 * 10**5,
            num_trained_bytes=2 * 10**6,
            num_downloaded_bytes=3 * 10**6,
            loss_curve_nats=(LossPoint(1, 3.0), LossPoint(2, 1.5)),
        ),
    )


@pytest.fixture
def node(tmp_path: Path) -> RunFolder:
    folder = RunFolder(tmp_path)
    folder.write_statistics(make_worst_case_statistics(time.time() - 3 * DAY_S - 60))
    return folder


@pytest.mark.parametrize("columns", [80, 120])
def test_output_wraps_without_truncation(
    node: RunFolder, run: Run, monkeypatch: pytest.MonkeyPatch, columns: int
) -> None:
    """A long bucket URL must wrap without pushing the values out of their column."""
    monkeypatch.setenv("COLUMNS", str(columns))
    code, output, _ = run("status", node.path)
    rows = output.splitlines()[1:]  # The first line holds the folder's path.
    assert code == 0 and max(map(len, rows)) <= columns and "\x1b" not in output
    text = "".join(line[15:].replace(" ", "") for line in rows)
    for expected in (
        "0" * 64,
        EQUAL,
        "b" * 90 + ":7recordsuploaded,8downloaded;gone",
        "d" * 90 + "(1.00MB",
        "2.00epochs",
        "3.00MB",
        "21updates",
        "1,000,005,720trained=1,000,000,000credited+5,000ontheirway+720notused",
        "700tokensofworkdidnotcount,becauseanaggregatorhastakenit",
        "959trained=900credited+50ontheirway+9notusednotused:7lost,2harmful",
        "90%of4krecenttokensfromnewguests(maincause:lowreputation)",
        "-0.75",
        "[/red]" + "W" * 26,
        "risenfrom1.443bpbto2.885bpb",
        "spikerate0.093",
        "3.00GBof4.00GBleft",
        "undothelast7updates,backto4d00hago",
    ):
        assert expected in text, expected
    assert {"role", "retracted", "waiting", "info", "disk budget", "rollback"} <= {line[:15].strip() for line in rows}
    assert "was 2 records behind" in " ".join(output.split()) and "you 75 %" in output and "█▁" in output


def test_banned_tokens_count_in_the_shares_and_are_explained(node: RunFolder, run: Run) -> None:
    workers = (
        WorkerShare(id="0" * 64, num_updates=1, num_tokens=600),
        WorkerShare(id=AUTHOR, num_updates=1, num_tokens=400, is_banned=True),
    )
    stats = msgspec.structs.replace(
        make_statistics(), workers=workers, num_tokens=600, num_banned_tokens=400, budget_tokens=800
    )
    node.write_statistics(stats)
    output = " ".join(run("status", node.path)[1].split())
    assert "you 60 %" in output and "(banned) 40 %" in output and "400 tokens from banned keys" in output


def test_only_guests_that_are_still_refused_are_listed(node: RunFolder, run: Run) -> None:
    guests = tuple(
        ScreenedGuest(id=AUTHOR, name=name, reputation=1, num_rejected=5, reason="empty", is_current=name == "mallory")
        for name in ("reformed", "mallory")
    )
    node.write_statistics(msgspec.structs.replace(make_statistics(), aggregator=AggregatorStatistics(screened=guests)))
    output = run("status", node.path)[1]
    assert "mallory" in output and "reformed" not in output


@pytest.mark.parametrize("budget", [None, 10**9])
def test_first_validation_point_is_announced_if_there_will_be_one(
    node: RunFolder, run: Run, budget: int | None
) -> None:
    node.write_statistics(msgspec.structs.replace(make_statistics(), budget_tokens=budget, validation_curve=()))
    assert ("pending; " in run("status", node.path)[1]) == (budget is not None)


def test_running_state_comes_from_folder_lock(node: RunFolder, run: Run) -> None:
    """The ticket file that a killed node leaves behind must not make it appear to be running."""
    node.ticket_path.write_text("left behind")
    assert "stopped, last seen 3 d 00 h ago" in run("status", node.path)[1]
    status = json.loads(run("status", node.path, "--json")[1])
    assert status["is_running"] is False and status["age_s"] == pytest.approx(3 * DAY_S + 60, abs=HANG_S)
    with folder_lock(node.path):
        assert "running, but its status was last updated 3 d 00 h ago" in run("status", node.path)[1]
        node.write_statistics(make_worst_case_statistics(time.time()))
        assert run("status", node.path)[1].splitlines()[0].endswith(": running")
        assert json.loads(run("status", node.path, "--json")[1])["is_running"] is True


def test_future_timestamp_warns_about_clock() -> None:
    for is_running in (False, True):
        assert "clock" in describe_state(-5 * DAY_S, is_running=is_running)
    assert describe_state(-0.5, is_running=False) == describe_state(0, is_running=False)


def test_running_node_shows_each_problem_with_its_hint(node: RunFolder, run: Run) -> None:
    node.write_statistics(msgspec.structs.replace(make_statistics(), free_bytes=5, unreachable_relay="http://down/"))
    assert json.loads(run("status", node.path, "--json")[1])["notices"] == []
    with folder_lock(node.path):
        notices = json.loads(run("status", node.path, "--json")[1])["notices"]
        output = "".join(run("status", node.path)[1].split())
    assert [notice["code"] for notice in notices] == [Code.DISK_NEARLY_FULL, Code.RELAY_UNREACHABLE]
    for notice in notices:
        assert "".join(f"{notice['level']} {notice['text']}. {notice['hint']}".split()) in output


def test_sealers_and_their_problems_are_shown(node: RunFolder, run: Run) -> None:
    node.write_statistics(msgspec.structs.replace(make_statistics(), sealing=make_troubled_sealing("ada")))
    stopped = " ".join(run("status", node.path)[1].split())
    with folder_lock(node.path):
        running = " ".join(run("status", node.path)[1].split())
    for lasting in ("sealers cdcdcdcdcd ada", "only one sealer", "cdcdcdcdcd has signed", "of efefefefef"):
        assert lasting in stopped and lasting in running
    for current in ("ada: unreachable, last heard from 10 min", "about 2 h"):
        assert current in running and current not in stopped


def test_finished_run_shows_next_steps(node: RunFolder, run: Run) -> None:
    done = make_worst_case_statistics(time.time())
    assert "spikemesh generate" not in run("status", node.path)[1]
    node.write_statistics(msgspec.structs.replace(done, worker=msgspec.structs.replace(done.worker, state="done")))
    output = "".join(run("status", node.path)[1].split())
    assert f"spikemeshgenerate{node.path}" in output


@pytest.mark.long
def test_ascii_terminal_gets_no_sparkline(node: RunFolder) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "spikemesh", "status", node.path],
        env={**os.environ, "PYTHONIOENCODING": "ascii"},
        capture_output=True,
        timeout=HANG_S,
    )
    assert done.returncode == 0 and b"2.164 bpb" in done.stdout and done.stdout.isascii()
    assert not re.search(rb"\\u[0-9a-f]{4}", done.stdout)
