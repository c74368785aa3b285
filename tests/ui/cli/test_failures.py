"""`spikemesh join` outlasts what can be repaired, and a signal always stops it."""

from __future__ import annotations

import contextlib
import io
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import spikemesh
from spikemesh.errors import StoreCorrupt, StoreFull
from spikemesh.notices import Code
from spikemesh.run.damage import MIN_REPAIR_PERIOD_S, Recovery
from spikemesh.run.folder import OPTIMIZER, RunFolder
from spikemesh.ui.cli import streams
from testbed.hang import HANG_S, wait_until
from testbed.machine import needs_posix
from testbed.volunteers.join import create_fake_run
from tests.support.cli_process import CliProcess


@contextlib.contextmanager
def join(folder: Path, *arguments: str, **options: Any) -> Iterator[CliProcess]:
    with CliProcess("join", folder, "--bind", "127.0.0.1:0", "--threads", "1", *arguments, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def count_events(folder: Path, code: Code) -> int:
    log = folder / "events.jsonl"
    return log.read_text("utf-8").count(f'"event":"{code}"') if log.exists() else 0


def count_updates(folder: Path) -> int:
    stats = RunFolder(folder).read_statistics()
    return 0 if stats is None else stats.num_updates


def wait_while_running(process: CliProcess, condition: Callable[[], bool]) -> None:
    wait_until(lambda: process.poll() is not None or condition(), lambda: "the node to go on")
    assert process.poll() is None


@pytest.fixture
def full_pipe() -> Iterator[int]:
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(writer, b"\n" * 512)
    os.set_blocking(writer, True)
    yield writer
    os.close(reader)
    os.close(writer)


@pytest.mark.long
@needs_posix("signals")
@pytest.mark.parametrize(
    ("option", "blocked"),
    [
        ("--json-lines", ["stdout"]),
        ("--name=Ada", ["stdout", "stderr"]),
    ],
)
def test_node_runs_and_stops_without_a_reader(tmp_path: Path, full_pipe: int, option: str, blocked: list[str]) -> None:
    folder = create_fake_run(tmp_path / "node").path
    with join(folder, "--no-train", option, **dict.fromkeys(blocked, full_pipe)) as process:
        wait_while_running(process, lambda: count_events(folder, Code.NO_PEERS_REACHABLE) > 0)
        process.send_signal(signal.SIGTERM)
        assert process.wait(HANG_S) == 0
    assert count_events(folder, Code.NODE_STOPPED) == 1


def test_returning_reader_gets_whole_lines_and_learns_of_the_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    is_read = threading.Event()

    class Pipe(io.StringIO):
        def flush(self) -> None:
            is_read.wait(HANG_S)

    pipe = Pipe()
    monkeypatch.setattr(sys, "stdout", pipe)
    monkeypatch.setattr(streams, "WRITE_TIMEOUT_S", 0.0)
    output = streams.NodeOutput(lambda: "gap\n")
    output.write("blocked\n")
    output.write("dropped\n")
    is_read.set()
    output.finish()
    output.write("later\n")
    output.finish()
    assert pipe.getvalue() == "blocked\ngap\nlater\n"


HANGING_SHUTDOWN = """
import time
from spikemesh.swarm.extension import Extension
from spikemesh.ui.cli import shutdown
Extension.hand_over = lambda _: time.sleep(3600)
shutdown.MAX_SHUTDOWN_S = 0.1
"""

ENDLESS_RESTART = """
import asyncio
from spikemesh.errors import StoreCorrupt
from spikemesh.run import session, startup

async def wait_for_peer(*_, **__):
    print("waiting", flush=True)
    await asyncio.Event().wait()

async def lose_weights(_):
    startup.fetch_if_missing = wait_for_peer
    raise StoreCorrupt("the initial weights are missing")

session.NodeSession.report_catching_up = lose_weights
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("code", "words", "exit_code"),
    [(HANGING_SHUTDOWN, "alone", 130), (ENDLESS_RESTART, "waiting", 0)],
    ids=["shutdown", "restart"],
)
def test_one_signal_ends_a_node_that_hangs(tmp_path: Path, code: str, words: str, exit_code: int) -> None:
    with join(create_fake_run(tmp_path / "node").path, "--no-train", code=code) as process:
        process.read_until(words)
        process.send_signal(signal.SIGTERM)
        assert process.wait(HANG_S) == exit_code


FAILING_STEPS = """
from spikemesh.errors import InsufficientMemory, NonFiniteGradient
from spikemesh.lm.train import Trainer
from spikemesh.run import damage

errors = [InsufficientMemory, NonFiniteGradient]
train_step = Trainer.train_step

def fail_at_first(*arguments):
    if errors:
        raise errors.pop()("a test")
    return train_step(*arguments)

Trainer.train_step = fail_at_first
damage.TRAINING_RETRY_S = 0.1
"""


@pytest.mark.long
@needs_posix("renaming open folders")
def test_worker_outlasts_failed_training_and_a_lost_subfolder(tmp_path: Path, text: Path) -> None:
    folder = spikemesh.create(tmp_path / "node", preset="tiny", data=text, tokens=10**7).path
    with join(folder, "--set=nice=0", code=FAILING_STEPS, stdout=subprocess.DEVNULL) as process:
        wait_while_running(process, lambda: count_updates(folder) > 0)
        assert count_events(folder, Code.NODE_RESTARTING) == 2

        (folder / OPTIMIZER).rename(tmp_path / "trash")
        wait_while_running(process, lambda: count_events(folder, Code.NODE_STARTED) == 4)
        num_updates = count_updates(folder)
        wait_while_running(process, lambda: count_updates(folder) > num_updates + 1)

        folder.rename(tmp_path / "deleted")
        assert process.wait(HANG_S) == 7


def test_node_exits_if_a_restart_cannot_help() -> None:
    recovery = Recovery()
    assert recovery.plan_restart(StoreFull(), 0) is None
    assert recovery.plan_restart(RuntimeError("CUDA error"), 0) is None
    assert recovery.plan_restart(StoreCorrupt(), 0) is not None
    assert recovery.plan_restart(StoreCorrupt(), 1) is None
    assert recovery.plan_restart(StoreCorrupt(), MIN_REPAIR_PERIOD_S) is not None
