"""Measure how quickly a volunteer recovers from sleep, network loss, crashes and a full disk.

Two `spikemesh join` processes run on loopback with one thread each. The founder stays up. The volunteer sleeps, loses
the network, is killed twice, runs out of disk space, and finally leaves and returns with more data. No fault needs
root: sleep is SIGSTOP, network loss is SIGSTOP of the founder, and a full disk is a limit on the file size.

After each fault, the benchmark reports the rounds of training that were lost, and the seconds until the founder has a
new contribution. It also measures startup time and memory with a 10 GB dataset. It takes at most ten minutes.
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
"""The `inner_steps` of the `classic-nano` preset."""
NUM_ROUNDS = 100_000
"""Enough rounds that the run does not finish during the benchmark."""
OPTIONS = ["--bind", "127.0.0.1:0", "--threads", "1"]

OUTAGE_S = 60.0
MAX_RECOVERY_S = 30.0
"""The target for a recovery, in addition to the duration of one round."""

NUM_BASELINE_ROUNDS = 3
FILE_LIMIT_BYTES = 1 << 16
"""The file size limit that emulates a full disk. The log still fits, but the node's state does not."""

NUM_STATUS_CALLS = 9
POLL_S = 0.05
TIMEOUT_S = 300.0


class Node(VolunteerProcess):
    """A `spikemesh join` process."""

    def __init__(self, path: Path, *options: str) -> None:
        super().__init__(RunFolder(path), [*OPTIONS, *options])

    @property
    def pid(self) -> int:
        assert self._process is not None, f"{self.name} is not running"
        return self._process.pid

    def send_signal(self, number: signal.Signals) -> None:
        assert self._process is not None, f"{self.name} is not running"
        self._process.send_signal(number)

    def wait_for_exit(self) -> int:
        """Wait until the process exits by itself, and return its exit code."""
        assert self._process is not None, f"{self.name} is not running"
        code = self._process.wait(TIMEOUT_S)
        self._reap()
        return code


def wait_until(condition: Callable[[], bool], description: str) -> float:
    """Poll until the condition holds, and return the monotonic time at which it did."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError(f"timed out after {TIMEOUT_S:.0f} s while waiting for {description}")
        time.sleep(POLL_S)
    return time.monotonic()


def read_statistics(node: Node) -> NodeStatistics:
    """Return the node's latest statistics."""
    latest = node.statistics()
    if latest is None:
        raise RuntimeError(f"{node.name} has not written any statistics yet")
    return latest


class RecoveryMonitor:
    """Compares the rounds that the volunteer has trained with the contributions that the founder has received."""

    def __init__(self, report: Report, founder: Node, volunteer: Node) -> None:
        self.report, self.founder, self.volunteer = report, founder, volunteer
        self.round_s = math.inf
        self._missing_rounds = 0.0

    @property
    def num_received(self) -> int:
        """The number of the volunteer's contributions that the founder has accumulated."""
        volunteer_id = read_statistics(self.volunteer).id
        return next(
            (author.num_contributions for author in read_statistics(self.founder).authors if author.id == volunteer_id),
            0,
        )

    def wait_for_contribution(self) -> float:
        """Wait until the founder has one more contribution, and return the monotonic time."""
        before = self.num_received
        return wait_until(lambda: self.num_received > before, "another contribution")

    def count_missing_rounds(self) -> float:
        """Return the number of trained rounds that have not reached the founder.

        The number rises during each round, so this returns its minimum, which occurs right after a contribution.
        """
        # Wait for two new contributions, because those made while offline may still be in transit.
        fewest, end = math.inf, read_statistics(self.volunteer).num_own_contributions + 2

        def poll() -> bool:
            nonlocal fewest
            dataset = read_statistics(self.volunteer).dataset
            if dataset is not None:
                fewest = min(fewest, dataset.num_steps / STEPS_PER_ROUND - self.num_received)
            return self.num_received >= end

        wait_until(poll, "two more contributions")
        return fewest

    def measure_baseline(self) -> None:
        """Measure the duration of an undisturbed round, which the recovery targets depend on."""
        times = [self.wait_for_contribution() for _ in range(NUM_BASELINE_ROUNDS + 1)]
        self.round_s = statistics.median(after - before for before, after in pairwise(times))
        self.report.record("round", self.round_s, "s", note=f"{STEPS_PER_ROUND} steps of `classic-nano`, one thread")
        self._missing_rounds = self.count_missing_rounds()

    def report_recovery(self, name: str, since_s: float, description: str) -> None:
        """Report the recovery from a fault that ended at the monotonic time `since_s`."""
        elapsed_s = self.wait_for_contribution() - since_s
        self.report.at_most(
            f"{name}.recovery",
            elapsed_s,
            "s until the founder has a new contribution",
            target=MAX_RECOVERY_S + self.round_s,
            note=description,
        )
        before, self._missing_rounds = self._missing_rounds, self.count_missing_rounds()
        self.report.at_most(
            f"{name}.lost",
            max(0.0, self._missing_rounds - before),
            "rounds",
            target=1,
            note="at most the round in progress",
        )


def inject_faults(monitor: RecoveryMonitor, founder: Node, volunteer: Node, dataset_path: Path) -> None:
    report = monitor.report
    report.begin("sleep: the volunteer's process is stopped")
    volunteer.send_signal(signal.SIGSTOP)
    time.sleep(OUTAGE_S)
    volunteer.send_signal(signal.SIGCONT)
    monitor.report_recovery("slept", time.monotonic(), f"a process that was stopped for {OUTAGE_S:.0f} s")

    report.begin("network loss: the founder's process is stopped")
    founder.send_signal(signal.SIGSTOP)
    time.sleep(OUTAGE_S)
    founder.send_signal(signal.SIGCONT)
    monitor.report_recovery("offline", time.monotonic(), f"no peer responded for {OUTAGE_S:.0f} s")

    for number in (1, 2):
        report.begin(f"kill {number}")
        monitor.wait_for_contribution()
        time.sleep(monitor.round_s / 2)
        volunteer.kill()
        since_s = time.monotonic()
        volunteer.start(str(volunteer.folder.path))
        monitor.report_recovery(f"killed{number}", since_s, "SIGKILL in the middle of a round, then a restart")

    report.begin("a full disk")
    _, hard = resource.prlimit(volunteer.pid, resource.RLIMIT_FSIZE)
    resource.prlimit(volunteer.pid, resource.RLIMIT_FSIZE, (FILE_LIMIT_BYTES, hard))
    code = volunteer.wait_for_exit()
    report.at_least(
        "disk_full.exit_code",
        code == get_exit_code(StoreFull()),
        "1 if true",
        target=1,
        note="the node exits with the code for a full disk",
    )
    since_s = time.monotonic()
    volunteer.start(str(volunteer.folder.path))
    monitor.report_recovery("disk_full", since_s, "a restart after disk space is freed")

    report.begin("leaving and returning with more data")
    before = read_dataset_bytes(volunteer)
    volunteer.request_stop()
    volunteer.wait_until_stopped()
    with dataset_path.open("ab") as file:
        file.write(dataset_path.read_bytes())
    since_s = time.monotonic()
    volunteer.start(str(volunteer.folder.path))
    monitor.report_recovery("left", since_s, "Ctrl-C, then a restart")
    report.at_least(
        "left.dataset_growth",
        read_dataset_bytes(volunteer) / before,
        "times",
        target=1.9,
        note="the dataset file was doubled",
    )


def read_dataset_bytes(node: Node) -> int:
    """Return the size of the node's dataset in bytes."""
    dataset = read_statistics(node).dataset
    return 0 if dataset is None else dataset.num_bytes


def measure_status(report: Report, node: Node) -> None:
    """Time `spikemesh status` while the node trains, and check that it does not import torch."""
    command = [str(Path(sys.executable).with_name("spikemesh")), "status", str(node.folder.path)]
    traced = [sys.executable, "-X", "importtime", *command]
    import_log = subprocess.run(traced, check=True, capture_output=True, text=True).stderr
    report.at_most(
        "status.torch", import_log.count("| torch"), "modules of torch", target=0, note="imported by `spikemesh status`"
    )
    times = []
    for _ in range(NUM_STATUS_CALLS):
        start_s = time.monotonic()
        subprocess.run(command, check=True, capture_output=True)
        times.append(time.monotonic() - start_s)
    report.at_most(
        "status.seconds", min(times), "s", target=0.3, note=f"the fastest of {NUM_STATUS_CALLS}, while two nodes train"
    )


def measure_large_dataset(report: Report, folder: Path, text: bytes, num_bytes: int) -> None:
    """Measure the startup time and memory of a new node whose dataset is one file of `num_bytes`."""
    if shutil.disk_usage(folder).free < 1.1 * num_bytes:
        raise SystemExit(
            f"{folder} needs {1.1 * num_bytes / 1e9:.0f} GB of free space; set TMPDIR or lower --gigabytes"
        )
    path = folder / "large.txt"
    with path.open("wb") as file:
        while file.tell() < num_bytes:
            file.write(text)
    node = create_run(folder / "reader", "--data", str(path))
    with LocalSwarm([node]):
        start_s = time.monotonic()
        node.start(str(node.folder.path))
        elapsed_s = wait_until(lambda: is_training(node), "training") - start_s
        wait_until(lambda: read_statistics(node).num_own_contributions >= 2, "two rounds")
        peak_bytes = read_statistics(node).peak_rss_bytes
    path.unlink()
    description = f"{num_bytes / 1e9:.0f} GB of text in one file"
    report.at_most("large_dataset.seconds", elapsed_s, "s until training starts", target=10, note=description)
    report.at_most("large_dataset.peak", peak_bytes / 1e6, "MB", target=600, note=description)


def is_training(node: Node) -> bool:
    latest = node.statistics()
    return latest is not None and latest.volunteer is not None and latest.volunteer.step > 0


def create_run(path: Path, *options: str) -> Node:
    """Create a run, and return its founder without starting it."""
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
    parser.add_argument("--gigabytes", type=float, default=10.0, help="size of the large dataset")
    report = Report(__file__, parser=parser)
    text = b"".join(path.read_bytes() for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")))
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        report.begin("a large dataset")
        measure_large_dataset(report, folder, text, round(report.arguments.gigabytes * 1e9))
        (folder / "mine.txt").write_bytes(text)
        founder, volunteer = create_run(folder / "founder"), Node(folder / "laptop", "--data", str(folder / "mine.txt"))
        with LocalSwarm([founder, volunteer]):
            founder.start(str(founder.folder.path))
            ticket = founder.wait_for_ticket()
            volunteer.start(ticket)
            wait_until(lambda: is_training(volunteer), "training")
            monitor = RecoveryMonitor(report, founder, volunteer)
            monitor.measure_baseline()
            measure_status(report, volunteer)
            inject_faults(monitor, founder, volunteer, folder / "mine.txt")
            volunteer.request_stop()
            volunteer.wait_until_stopped()
            wait_until(
                lambda: monitor.num_received >= read_statistics(volunteer).num_own_contributions,
                "the founder to receive all contributions",
            )
            report.record(
                "contributions", monitor.num_received, "contributions", note="all of them reached the founder"
            )
    return report.finish()
