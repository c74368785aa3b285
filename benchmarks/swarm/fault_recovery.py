"""A day of a volunteer with a laptop: what each mishap costs, and how soon work goes out again after it.

Somebody else's node is up all day. The volunteer joins with a ticket and a text, sleeps, loses the network, is killed
twice, runs out of disk, leaves in the evening and comes back with more text. All are `spikemesh join` processes on
loopback with one thread each. A sleeping machine is a stopped process, a lost network is one where everybody else is
stopped, and a full disk is a limit on the size of the volunteer's files: none of it needs to be root.

For each return: how many rounds of training are in no contribution, and seconds until the others hold a new one. Before
the day, a text of 10 GB: how soon training begins, and in how much memory. Takes ten minutes at most.

    python benchmarks/volunteer_day.py --commit
"""

from __future__ import annotations

import argparse
import math
import resource
import shutil
import signal
import statistics
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

from benchmarks.common.report import Report
from spikemesh.cli.exit_codes import get_exit_code
from spikemesh.demo.processes import LocalSwarm, VolunteerProcess
from spikemesh.errors import StoreFull
from spikemesh.node import NodeStatistics
from spikemesh.run.folder import RunFolder

STEPS_PER_ROUND = 20
"""Of `classic-nano`."""
NUM_ROUNDS = 100_000
"""More than a day has."""
OPTIONS = ["--bind", "127.0.0.1:0", "--threads", "1"]

AWAY_S = 60.0
SOON_S = 30.0
"""The bar for a return, on top of one round."""

NUM_CALM_ROUNDS = 3
FULL_BYTES = 1 << 16
"""So large may a file be when the disk is full: the log has room, the node has not."""

NUM_ASKED = 9
LOOK_S = 0.05
HANG_S = 300.0


class Node(VolunteerProcess):
    """One `spikemesh join`."""

    def __init__(self, path: Path, *options: str) -> None:
        super().__init__(RunFolder(path), [*OPTIONS, *options])

    @property
    def pid(self) -> int:
        assert self._process is not None, f"{self.name} does not run"
        return self._process.pid

    def signal(self, number: signal.Signals) -> None:
        assert self._process is not None, f"{self.name} does not run"
        self._process.send_signal(number)

    def wait_for_end(self) -> int:
        """Its exit code, when it ends by itself."""
        assert self._process is not None, f"{self.name} does not run"
        code = self._process.wait(HANG_S)
        self._reap()
        return code


def wait_until(condition: Callable[[], bool], what: str) -> float:
    """When it was so, by the monotonic clock."""
    deadline = time.monotonic() + HANG_S
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError(f"{what}: not within {HANG_S:.0f} s")
        time.sleep(LOOK_S)
    return time.monotonic()


def seen_of(node: Node) -> NodeStatistics:
    """What it said last."""
    seen = node.statistics()
    if seen is None:
        raise RuntimeError(f"{node.name} has not said anything yet")
    return seen


class Day:
    """What the others hold of the volunteer, and what it has trained."""

    def __init__(self, report: Report, others: Node, laptop: Node) -> None:
        self.report, self.others, self.laptop = report, others, laptop
        self.round_s = math.inf
        self._lost = 0.0

    @property
    def num_held(self) -> int:
        """Contributions of the volunteer that count at somebody else's."""
        me = seen_of(self.laptop).id
        return next((one.num_contributions for one in seen_of(self.others).authors if one.id == me), 0)

    def next_contribution(self) -> float:
        """When the others hold one more."""
        before = self.num_held
        return wait_until(lambda: self.num_held > before, "another contribution")

    def num_unpublished(self) -> float:
        """Rounds that were trained since the first start, and that are in no contribution the others hold: as few as
        they get within a round, which is right after one has gone out."""
        fewest, end = math.inf, seen_of(self.laptop).num_own_contributions + 2  # what was made while nobody answered is on its way

        def look() -> bool:
            nonlocal fewest
            text = seen_of(self.laptop).dataset
            if text is not None:
                fewest = min(fewest, text.num_steps / STEPS_PER_ROUND - self.num_held)
            return self.num_held >= end

        wait_until(look, "two more contributions")
        return fewest

    def begin(self) -> None:
        """The first rounds, by which the others are measured."""
        times = [self.next_contribution() for _ in range(NUM_CALM_ROUNDS + 1)]
        self.round_s = statistics.median(after - before for before, after in pairwise(times))
        self.report.record("round", self.round_s, "s", note=f"{STEPS_PER_ROUND} steps of `classic-nano`, one thread")
        self._lost = self.num_unpublished()

    def back(self, name: str, since_s: float, what: str) -> None:
        """The volunteer is back since then."""
        took_s = self.next_contribution() - since_s
        self.report.at_most(
            f"{name}.first", took_s, "s until the others hold new work", target=SOON_S + self.round_s, note=what
        )
        before, self._lost = self._lost, self.num_unpublished()
        self.report.at_most(f"{name}.lost", max(0.0, self._lost - before), "rounds", target=1, note="the one under way")


def live_through_it(day: Day, others: Node, laptop: Node, text: Path) -> None:
    report = day.report
    report.begin("a night: the volunteer's process is stopped")
    laptop.signal(signal.SIGSTOP)
    time.sleep(AWAY_S)
    laptop.signal(signal.SIGCONT)
    day.back("slept", time.monotonic(), f"a process that was stopped for {AWAY_S:.0f} s")

    report.begin("no network: everybody else is stopped")
    others.signal(signal.SIGSTOP)
    time.sleep(AWAY_S)
    others.signal(signal.SIGCONT)
    day.back("offline", time.monotonic(), f"nobody answered for {AWAY_S:.0f} s")

    for number in (1, 2):
        report.begin(f"kill {number}")
        day.next_contribution()
        time.sleep(day.round_s / 2)
        laptop.kill()
        since_s = time.monotonic()
        laptop.start(str(laptop.folder.path))
        day.back(f"killed{number}", since_s, "SIGKILL in the middle of a round, and the same command again")

    report.begin("a full disk")
    _, hard = resource.prlimit(laptop.pid, resource.RLIMIT_FSIZE)
    resource.prlimit(laptop.pid, resource.RLIMIT_FSIZE, (FULL_BYTES, hard))
    code = laptop.wait_for_end()
    report.at_least("full.said", code == get_exit_code(StoreFull()), "yes", target=1, note="the exit code of a full disk")
    since_s = time.monotonic()
    laptop.start(str(laptop.folder.path))
    day.back("full", since_s, "room again, and the same command again")

    report.begin("leaving, and coming back with more text")
    before = trained_on(laptop)
    laptop.request_stop()
    laptop.wait_until_stopped()
    with text.open("ab") as file:
        file.write(text.read_bytes())
    since_s = time.monotonic()
    laptop.start(str(laptop.folder.path))
    day.back("left", since_s, "Ctrl-C, and the same command again")
    report.at_least(
        "left.text", trained_on(laptop) / before, "times", target=1.9, note="a text twice as long as before"
    )


def trained_on(node: Node) -> int:
    """Bytes of its text."""
    text = seen_of(node).dataset
    return 0 if text is None else text.num_bytes


def ask_for_status(report: Report, node: Node) -> None:
    """While it trains, and with the modules that are loaded for it."""
    command = [str(Path(sys.executable).with_name("spikemesh")), "status", str(node.folder.path)]
    told = [sys.executable, "-X", "importtime", *command]
    loaded = subprocess.run(told, check=True, capture_output=True, text=True).stderr
    report.at_most("status.torch", loaded.count("| torch"), "modules of torch", target=0, note="those that are loaded")
    times = []
    for _ in range(NUM_ASKED):
        start_s = time.monotonic()
        subprocess.run(command, check=True, capture_output=True)
        times.append(time.monotonic() - start_s)
    report.at_most(
        "status.seconds", min(times), "s", target=0.3, note=f"the fastest of {NUM_ASKED}, while two nodes train"
    )


def join_with_much_text(report: Report, place: Path, text: bytes, num_bytes: int) -> None:
    """A node of its own with one file of so many bytes."""
    if shutil.disk_usage(place).free < 1.1 * num_bytes:
        raise SystemExit(f"{place} needs {1.1 * num_bytes / 1e9:.0f} GB of room; set TMPDIR, or say --gigabytes")
    path = place / "much.txt"
    with path.open("wb") as file:
        while file.tell() < num_bytes:
            file.write(text)
    node = found(place / "reader", "--data", str(path))
    with LocalSwarm([node]):
        start_s = time.monotonic()
        node.start(str(node.folder.path))
        took_s = wait_until(lambda: is_training(node), "training") - start_s
        wait_until(lambda: seen_of(node).num_own_contributions >= 2, "two rounds")
        peak_bytes = seen_of(node).peak_rss_bytes
    path.unlink()
    what = f"{num_bytes / 1e9:.0f} GB of text in one file"
    report.at_most("text.seconds", took_s, "s until it trains", target=10, note=what)
    report.at_most("text.peak", peak_bytes / 1e6, "MB", target=600, note=what)


def is_training(node: Node) -> bool:
    seen = node.statistics()
    return seen is not None and seen.volunteer is not None and seen.volunteer.step > 0


def found(path: Path, *options: str) -> Node:
    """The first node of a new run."""
    command = [
        sys.executable,
        "-m",
        "spikemesh",
        "init",
        str(path),
        "--preset",
        "classic-nano",
        "--rounds",
        str(NUM_ROUNDS),
    ]
    subprocess.run(command, check=True, capture_output=True)
    return Node(path, *options)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gigabytes", type=float, default=10.0, help="of the large text")
    report = Report(__file__, parser=parser)
    text = b"".join(path.read_bytes() for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")))
    with tempfile.TemporaryDirectory() as name:
        place = Path(name)
        report.begin("a large text")
        join_with_much_text(report, place, text, round(report.arguments.gigabytes * 1e9))
        (place / "mine.txt").write_bytes(text)
        others, laptop = found(place / "others"), Node(place / "laptop", "--data", str(place / "mine.txt"))
        with LocalSwarm([others, laptop]):
            others.start(str(others.folder.path))
            ticket = others.wait_for_ticket()
            laptop.start(ticket)
            wait_until(lambda: is_training(laptop), "training")
            day = Day(report, others, laptop)
            day.begin()
            ask_for_status(report, laptop)
            live_through_it(day, others, laptop, place / "mine.txt")
            laptop.request_stop()
            laptop.wait_until_stopped()
            wait_until(lambda: day.num_held >= seen_of(laptop).num_own_contributions, "the others to hold all")
            report.record("signed", day.num_held, "contributions", note="what the others hold: all")
    return report.finish()
