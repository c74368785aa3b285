"""Time how long eight peers need to agree on 100 MB of weights when one is killed, against hivemind.

In each round, every peer changes its weights as training would, and then the peers synchronize. hivemind averages the
weights with an all-reduce in a group that it finds through a DHT, as in its own benchmark. spikemesh sends the largest
quarter of each peer's update in 4 bits, and every peer accumulates all updates.

One peer gets SIGKILL after half the duration of an undisturbed round. It is replaced, untimed, before the next round. A
round ends when all surviving peers agree: bit for bit in spikemesh, and within a thousandth of the update's size in
hivemind. An attempt that leaves the peers unequal counts as failed and is repeated.

Traffic is read from the loopback interface, so nothing else on the machine should use it.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import psutil

from benchmarks import ROOT
from benchmarks.common.environments import ensure_environment
from benchmarks.common.report import Report
from benchmarks.swarm.support.peer_process import Peer
from testbed.volunteers.join import create_fake_run

PACKAGES = ("hivemind==1.1.12",)
NUM_PEERS = 8
UPDATE_STD = 1e-3
TOLERANCE = 1e-3
"""The fraction of `UPDATE_STD` within which hivemind's weights count as equal, since each peer rounds differently."""
GROUP_TIMEOUT_S = 30.0
MAX_ATTEMPTS = 5
ROUND_TIMEOUT_S = 120.0
"""After this time, a round is abandoned and all peers are restarted."""
POLL_S = 0.05


class Swarm:
    """The running peers of one system."""

    def __init__(self, folder: Path, num_values: int) -> None:
        self.folder = folder
        self.num_values = num_values
        self.peers: list[Peer] = []
        self._num_started = 0

    def fill(self) -> None:
        """Start peers until there are `NUM_PEERS`."""
        while len(self.peers) < NUM_PEERS:
            self.peers.append(Peer(self.build_command(self._num_started)))
            self._num_started += 1

    def request_all(self, **request: object) -> dict[Peer, dict[str, Any]]:
        """Send a request to all peers and return their replies. Peers that die meanwhile are dropped."""
        reached = []
        for peer in self.peers:
            with suppress(EOFError):
                peer.send(**request)
                reached.append(peer)
        replies = {}
        for peer in reached:
            with suppress(EOFError):
                replies[peer] = peer.receive()
        self.peers = list(replies)
        return replies

    def kill_all(self) -> None:
        for peer in self.peers:
            peer.kill()

    def build_command(self, index: int) -> Sequence[str | Path]:
        raise NotImplementedError

    def synchronize(self, index: int) -> int:
        """Change all weights and synchronize them. Return the number of failed attempts, or raise `TimeoutError`."""
        raise NotImplementedError


class SpikemeshSwarm(Swarm):
    def build_command(self, index: int) -> Sequence[str | Path]:
        folder = self.folder / f"peer-{index}"
        if not self.peers:  # Without an architecture, the nodes only merge, and never evaluate the weights.
            create_fake_run(folder, np.zeros(self.num_values, np.float32), architecture="", dataset=b"")
        tickets = [peer.hello["ticket"] for peer in self.peers[:1]]
        return sys.executable, "-m", "benchmarks.swarm.support.spikemesh_peer", folder, str(index), *tickets

    def synchronize(self, index: int) -> int:
        statuses = self.request_all(action="status")
        before = {peer: status["rounds"].get(peer.hello["id"], 0) for peer, status in statuses.items()}
        self.request_all(action="publish", round_index=index)
        while True:
            statuses = self.request_all(action="status")
            if not statuses:
                raise TimeoutError
            if len({status["digest"] for status in statuses.values()}) == 1 and all(
                status["rounds"].get(peer.hello["id"], 0) > before[peer]
                for status in statuses.values()
                for peer in statuses
            ):
                self.request_all(action="materialize")
                return 0
            time.sleep(POLL_S)


class HivemindSwarm(Swarm):
    def build_command(self, index: int) -> Sequence[str | Path]:
        python = ensure_environment(ROOT / "build" / "equal" / "peers", packages=PACKAGES) / "python"
        others = [address for peer in self.peers for address in peer.hello["addresses"]]
        script = Path(__file__).parent / "support" / "hivemind_peer.py"
        return python, script, str(self.num_values), str(index), str(NUM_PEERS), *others

    def synchronize(self, index: int) -> int:
        self.request_all(action="change", round_index=index)
        for failed_attempts in range(MAX_ATTEMPTS):
            replies = self.request_all(action="step", timeout_s=GROUP_TIMEOUT_S)
            if not replies:
                raise TimeoutError
            samples = np.array([reply["sample"] for reply in replies.values()])
            if float(np.ptp(samples, axis=0).max()) <= TOLERANCE * UPDATE_STD:
                return failed_attempts
        raise TimeoutError


SYSTEMS: dict[str, type[Swarm]] = {"ours": SpikemeshSwarm, "hivemind": HivemindSwarm}


@dataclass
class Round:
    seconds: float
    num_bytes: int
    failed_attempts: int
    is_equal: bool


def run_round(swarm: Swarm, index: int, kill_after_s: float | None) -> Round:
    """Run one round, and kill a peer after `kill_after_s` unless that is None."""
    swarm.fill()
    victim = swarm.peers[1 + index % (NUM_PEERS - 1)]
    timer = threading.Timer(kill_after_s, victim.kill) if kill_after_s is not None else None
    watchdog = threading.Timer(ROUND_TIMEOUT_S, swarm.kill_all)
    bytes_before = read_loopback_bytes()
    start = time.monotonic()
    for thread in (watchdog, timer):
        if thread is not None:
            thread.start()
    try:
        failed_attempts = swarm.synchronize(index)
        is_equal = bool(swarm.peers)
    except TimeoutError:
        failed_attempts = MAX_ATTEMPTS
        is_equal = False
    result = Round(time.monotonic() - start, read_loopback_bytes() - bytes_before, failed_attempts, is_equal)
    watchdog.cancel()
    if timer is not None:
        timer.join()
        swarm.peers = [peer for peer in swarm.peers if peer is not victim]
    return result


def read_loopback_bytes() -> int:
    return int(psutil.net_io_counters(pernic=True)["lo"].bytes_recv)


def measure(report: Report, name: str, swarm: Swarm, num_rounds: int) -> float:
    """Report one system's results. Return the median duration of the rounds in which a peer was killed."""
    try:
        run_round(swarm, 0, None)
        undisturbed = run_round(swarm, 1, None)
        _report_rounds(report, f"{name}.undisturbed", [undisturbed], "no peer killed")
        rounds = [run_round(swarm, index + 2, undisturbed.seconds / 2) for index in range(num_rounds)]
    finally:
        swarm.kill_all()
    _report_rounds(
        report, f"{name}.killed", rounds, f"one of {NUM_PEERS} killed in each of {num_rounds} rounds; medians"
    )
    return statistics.median(result.seconds for result in rounds)


def _report_rounds(report: Report, name: str, rounds: list[Round], note: str) -> None:
    report.record(f"{name}.seconds", statistics.median(r.seconds for r in rounds), "s until all peers agree", note=note)
    report.record(f"{name}.bytes", statistics.median(r.num_bytes for r in rounds), "bytes on loopback", note=note)
    report.record(f"{name}.failed_attempts", sum(r.failed_attempts for r in rounds), "attempts", note=note)
    report.record(f"{name}.unequal", sum(not r.is_equal for r in rounds), "rounds without agreement", note=note)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=float, default=100.0, help="size of the float32 weights")
    parser.add_argument("--rounds", type=int, default=5, help="rounds in which a peer is killed")
    parser.add_argument("--only", choices=SYSTEMS, nargs="+", default=[*SYSTEMS])
    report = Report(__file__, parser=parser)
    num_values = int(report.arguments.megabytes * 1e6 / 4)
    report.record("weights", 4 * num_values, "bytes", note=f"{NUM_PEERS} peers on loopback")
    seconds = {}
    for name in report.arguments.only:
        with tempfile.TemporaryDirectory() as temp_dir:
            seconds[name] = measure(report, name, SYSTEMS[name](Path(temp_dir), num_values), report.arguments.rounds)
    if len(seconds) == len(SYSTEMS):
        ratio = seconds["hivemind"] / seconds["ours"]
        report.record("speedup", ratio, "times", note="hivemind's median time over ours, with a peer killed")
    return report.finish()
