"""Five real volunteers on three hosts train through a series of network faults.

Worker 1 runs on the public host `middle`. Volunteers 2 and 3 run on `left` and volunteers 4 and 5 on `right`, each
host behind its own NAT.

After each fault, all volunteers are held between rounds and must reach identical records and accumulators. If the fault
lets some packets through, this must happen while it lasts. Otherwise it must happen after it ends.
"""

from __future__ import annotations

import shutil
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

import spikemesh
from spikemesh.lm.create import create_run
from spikemesh.lm.presets import load_preset
from spikemesh.run.folder import RunFolder
from spikemesh.ui.demo.processes import LocalSwarm
from testbed.network.lab import PUBLIC_PORT, Host, Lab, both_ways
from testbed.volunteers.processes import (
    ControlledVolunteer,
    start_all,
    train_more_rounds,
    wait_for,
    wait_until_equal,
)
from tests.network.test_faults import start_silent_peer

pytestmark = pytest.mark.long

NUM_ROUNDS = 2
"""The number of rounds that each volunteer must publish during each fault."""


def create_long_run(folder: Path) -> None:
    """Create a dataset and a tiny run that is long enough to outlast the test."""
    (folder / "text").mkdir()
    for module in ("argparse", "ast", "calendar", "csv", "dataclasses", "difflib", "inspect"):
        shutil.copy(Path(__import__(module).__file__ or ""), folder / "text")
    run = RunFolder(folder / "volunteer-1")
    overrides = {
        "train.budget_tokens": 10**12,
        "train.warmup_steps": 1,
        "train.inner_steps": 10,
        "train.learning_rate": 0.003,
    }
    create_run(run, data=folder / "text", name="script", preset=load_preset("tiny", overrides), seed=0)


def test_five_volunteers_converge_through_network_faults(lab: Lab, stack: ExitStack, tmp_path: Path) -> None:
    middle = lab.host("middle")
    left = lab.host("left", nat=True)
    right = lab.host("right", nat=True)
    elsewhere = lab.host("elsewhere")
    create_long_run(tmp_path)
    crew = []
    for number, host in enumerate([middle, left, left, right, right], 1):
        options = ["--data", str(tmp_path / "text"), f"--set=seed={number}", "--threads", "1"]
        options += ["--bind", f"0.0.0.0:{PUBLIC_PORT + number}"]
        crew.append(ControlledVolunteer(tmp_path / f"volunteer-{number}", options, step_s=None, prefix=host.prefix))
    stack.enter_context(LocalSwarm(list(crew)))

    def train_and_converge() -> None:
        train_more_rounds(crew, NUM_ROUNDS)
        wait_until_equal(crew)

    def cut_and_heal(cut: list[tuple[Host, Host]], num_rounds: int = NUM_ROUNDS) -> None:
        lab.set_faults(cut=cut)
        train_more_rounds(crew, num_rounds)
        assert len({member.statistics().digest for member in crew}) > 1, "the partition let packets through"
        lab.set_faults()
        wait_until_equal(crew)

    ticket = start_all(crew)
    wait_for(lambda: all(member.acknowledged() for member in crew), crew)
    train_and_converge()

    lab.set_faults(loss=0.3)
    train_and_converge()
    lab.set_faults(delay_s=0.2)
    train_and_converge()
    lab.set_faults()

    lab.change_address(left)
    train_and_converge()

    cut_and_heal(both_ways([middle], [left, right]), num_rounds=10)
    cut_and_heal([(middle, right)])  # Inbound packets are blocked.
    cut_and_heal([(left, middle)])  # Outbound packets are blocked.

    # This peer introduces itself to `middle`, so all nodes dial it, but it never replies.
    with ExitStack() as silent:
        run_id = crew[0].folder.read_run_id().hex()
        assert start_silent_peer(silent, f"0.0.0.0:{PUBLIC_PORT}", run_id, ticket, prefix=elsewhere.prefix)
        train_and_converge()
        cut_and_heal(both_ways([middle], [left, right]))
    train_and_converge()

    for statistics in (member.statistics() for member in crew):
        assert statistics is not None and statistics.num_diverged == statistics.num_rejected == 0
        assert statistics.num_starts == 1  # No node had to be restarted.
    # The loss need not fall from one fault to the next. Each side of a partition weights its updates as if it were the
    # whole swarm, so their sum can overshoot. The model must still end up knowing more than the frequencies of bytes.
    path = tmp_path / "text" / "ast.py"
    frequencies = np.unique(np.fromfile(path, np.uint8), return_counts=True)[1] / path.stat().st_size
    assert spikemesh.evaluate(crew[0].folder.path, path).bits_per_byte < -frequencies @ np.log2(frequencies)
