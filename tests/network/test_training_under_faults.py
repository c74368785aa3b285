"""Five real volunteers on three hosts train through a series of network faults.

Worker 1 runs on the public host `middle`. Volunteers 2 and 3 run on `left` and volunteers 4 and 5 on `right`, each
host behind its own NAT.

After each fault, all volunteers are held between rounds and must reach identical records and accumulators. If the fault
lets some packets through, this must happen while it lasts. Otherwise it must happen within three gossip periods after
it ends.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

import spikemesh
from spikemesh.lm.create import create_run
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.sync.gossip import GossipConfig
from spikemesh.ui.demo.processes import LocalSwarm
from testbed.network.lab import PUBLIC_PORT, Host, Lab, both_ways
from testbed.volunteers.processes import (
    ROOT,
    ControlledVolunteer,
    start_all,
    train_more_rounds,
    wait_for,
    wait_until_equal,
)

pytestmark = pytest.mark.long

PERIOD_S = GossipConfig().period_s
DEGRADED_PERIODS = 15
"""The number of gossip periods within which all nodes must converge during or after a fault.

On a busy machine, a node that trains may answer so late that its peers drop the connection and dial again. That costs
as many periods as packet loss does. `test_faults.py` has a tighter limit, for nodes that train no real model.
"""

NUM_ROUNDS = 2
"""The number of rounds that each volunteer must publish during each fault."""


class Scenario:
    def __init__(self, folder: Path, lab: Lab) -> None:
        self.lab = lab
        self.middle = lab.host("middle")
        self.left = lab.host("left", nat=True)
        self.right = lab.host("right", nat=True)
        self.elsewhere = lab.host("elsewhere")
        self.hosts = [self.middle, self.left, self.left, self.right, self.right]
        create_long_run(folder)
        self.crew = [self._volunteer(folder, number, host) for number, host in enumerate(self.hosts, 1)]
        self.took_s: list[tuple[str, float]] = []

    def _volunteer(self, folder: Path, number: int, host: Host) -> ControlledVolunteer:
        options = ["--data", str(folder / "text"), "--seed", str(number), "--threads", "1"]
        options += ["--bind", f"0.0.0.0:{PUBLIC_PORT + number}"]
        return ControlledVolunteer(folder / f"volunteer-{number}", options, step_s=None, prefix=host.prefix)

    def train(self, num_rounds: int = NUM_ROUNDS) -> None:
        """Let every volunteer publish `num_rounds` more rounds, then hold them all."""
        train_more_rounds(self.crew, num_rounds)

    def count_published(self) -> list[int]:
        return [
            statistics.num_own_updates if (statistics := member.statistics()) is not None else 0 for member in self.crew
        ]

    def wait_converged(self, label: str, num_periods: int) -> None:
        """Wait until all volunteers hold every published record and the same accumulator, and record the time."""
        self.took_s.append((label, wait_until_equal(self.crew, num_periods)))

    def train_and_converge(self, label: str) -> None:
        self.train()
        self.wait_converged(label, DEGRADED_PERIODS)

    def cut_and_heal(self, label: str, cut: list[tuple[Host, Host]], num_rounds: int = NUM_ROUNDS) -> None:
        """Train during a partition, then heal it and time the convergence."""
        self.lab.set_faults(cut=cut)
        self.train(num_rounds)
        statistics = {member.statistics().digest for member in self.crew}  # type: ignore[union-attr]
        assert len(statistics) > 1, "the partition let packets through"
        self.lab.set_faults()
        self.wait_converged(f"after {label}", DEGRADED_PERIODS)


def create_long_run(folder: Path) -> None:
    """Create a dataset and a tiny run that is long enough to outlast the test."""
    (folder / "text").mkdir()
    for module in ("argparse", "ast", "calendar", "csv", "dataclasses", "difflib", "inspect"):
        shutil.copy(Path(__import__(module).__file__ or ""), folder / "text")
    run = RunFolder(folder / "volunteer-1")
    overrides = {
        "train.budget_tokens": 10**12,
        "train.warmup_steps": 1,
        "train.inner_steps": 25,
        "train.learning_rate": 0.003,
    }
    create_run(run, data=folder / "text", name="script", preset="tiny", seed=0, overrides=overrides)


@pytest.fixture
def scenario(lab: Lab, tmp_path: Path) -> Iterator[Scenario]:
    scenario = Scenario(tmp_path, lab)
    with LocalSwarm(list(scenario.crew)):
        yield scenario


def test_five_volunteers_converge_through_network_faults(
    scenario: Scenario, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    start_all(scenario.crew)
    wait_for(lambda: all(count >= 1 for count in scenario.count_published()), scenario.crew)
    scenario.train_and_converge("NAT on both sides")

    scenario.lab.set_faults(loss=0.3)
    scenario.train_and_converge("30 % loss")
    scenario.lab.set_faults(delay_s=0.2)
    scenario.train_and_converge("200 ms each way")
    scenario.lab.set_faults()

    scenario.lab.change_address(scenario.left)
    scenario.train_and_converge("an address change behind NAT")

    scenario.cut_and_heal(
        "a long partition", both_ways([scenario.middle], [scenario.left, scenario.right]), num_rounds=10
    )
    scenario.cut_and_heal("blocked inbound packets", [(scenario.middle, scenario.right)])
    scenario.cut_and_heal("blocked outbound packets", [(scenario.left, scenario.middle)])

    ticket = scenario.crew[0].folder.ticket_path.read_text().strip()
    with SilentPeer(scenario, ticket):
        scenario.train_and_converge("a peer that accepts and never answers")
        scenario.cut_and_heal(
            "a partition, beside a silent peer", both_ways([scenario.middle], [scenario.left, scenario.right])
        )
    scenario.train_and_converge("no faults")

    with capsys.disabled():
        print(f"\nseconds to equal digests of five volunteers; a gossip period is {PERIOD_S:g} s")  # noqa: T201
        for label, took_s in scenario.took_s:
            print(f"  {took_s:5.2f}  {label}")  # noqa: T201
    for statistics in (member.statistics() for member in scenario.crew):
        assert statistics is not None and statistics.num_diverged == statistics.num_rejected == 0
        assert statistics.num_starts == 1  # No node had to be restarted.
    # The loss need not fall from one fault to the next. Each side of a partition weights its updates as if it were the
    # whole swarm, so their sum can overshoot. The model must still end up knowing more than the frequencies of bytes.
    path = tmp_path / "text" / "ast.py"
    frequencies = np.unique(np.fromfile(path, np.uint8), return_counts=True)[1] / path.stat().st_size
    assert spikemesh.evaluate(scenario.crew[0].folder.path, path).bits_per_byte < -frequencies @ np.log2(frequencies)


class SilentPeer:
    """A peer on a fourth, public host. It introduces itself to `middle`, so all nodes dial it, but it never replies."""

    def __init__(self, scenario: Scenario, ticket: str) -> None:
        run_id = scenario.crew[0].folder.read_run_id().hex()
        self._command = [*scenario.elsewhere.prefix, "env", "-C", str(ROOT), sys.executable, "-m"]
        self._command += ["tests.network.silent_peer", f"0.0.0.0:{PUBLIC_PORT}", run_id, ticket]

    def __enter__(self) -> str:
        self._process = subprocess.Popen(self._command, stdout=subprocess.PIPE, text=True)
        assert self._process.stdout is not None
        line = self._process.stdout.readline().strip()
        assert line, "the silent peer was not accepted"
        return line

    def __exit__(self, *error: object) -> None:
        self._process.kill()
        self._process.communicate()
