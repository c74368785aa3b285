"""Real workers warn when training on different data has made the merged model worse, and stay silent on mixed data."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import spikemesh
from spikemesh.diloco.rounds.held_out_loss import LossMonitor
from spikemesh.notices import Code, Notice
from testbed import hang
from tests.diloco.attached.support import LOOPBACK, Loop
from tests.support.logs import find_logged
from tests.ui.cli.conftest import Run

pytestmark = pytest.mark.long

CENTERS = 0.8 * torch.randn(4, 8, generator=torch.Generator().manual_seed(0))
"""The classes overlap, so the loss of one batch is noisy."""
FIRST_HALF = [0, 1]
SECOND_HALF = [2, 3]
MIXED = [0, 1, 2, 3]


class Classifier(Loop):
    """Learns to tell `classes` apart, and evaluates on one batch of them."""

    def __init__(self, name: str, classes: list[int], *, batch_norm: bool = False, num_held_out: int = 32) -> None:
        torch.manual_seed(0)
        middle = nn.BatchNorm1d(16) if batch_norm else nn.Identity()
        super().__init__(nn.Sequential(nn.Linear(8, 16), middle, nn.ReLU(), nn.Linear(16, 4)), lr=0.02)
        self._name = name
        self._classes = torch.tensor(classes)
        self._generator = torch.Generator().manual_seed(len(name))
        self._held_out = self._sample(num_held_out)

    def _sample(self, size: int = 32) -> tuple[Tensor, Tensor]:
        labels = self._classes[torch.randint(len(self._classes), (size,), generator=self._generator)]
        return CENTERS[labels] + torch.randn(size, 8, generator=self._generator), labels

    def compute_loss(self) -> Tensor:
        inputs, labels = self._sample() if self.model.training else self._held_out
        return nn.functional.cross_entropy(self.model(inputs), labels)

    def attach(self, source: str | Path, **options: Any) -> spikemesh.Swarm:
        node_options = LOOPBACK | {"name": self._name}
        return super().attach(source, sync_every=10, evaluate=self.compute_loss, options=node_options, **options)


def find_rises(folder: Path) -> list[Notice]:
    """Return the notice of `status` that the merged model has become worse, if there is one."""
    worker = spikemesh.open(folder).statistics().worker
    return [notice for notice in (worker.notices if worker else ()) if notice.code == Code.LOSS_RISEN]


@pytest.mark.parametrize("is_split", [True, False])
def test_worker_that_waits_in_close_notices_a_rise(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, run: Run, *, is_split: bool
) -> None:
    """The order of the updates depends on the machine. On a small held-out batch, some orders look harmful."""
    mine = Classifier("me", FIRST_HALF if is_split else MIXED, num_held_out=1024)
    ada = Classifier("ada", SECOND_HALF if is_split else MIXED, num_held_out=1024)
    folder = tmp_path / "mine"
    has_trained = threading.Event()

    def train() -> None:
        with mine.attach(folder, workers=2):
            mine.train(60)
            has_trained.set()

    with ThreadPoolExecutor(1) as thread:
        closed = thread.submit(train)
        hang.wait_until(lambda: (folder / "ticket").exists() or closed.done(), lambda: "no ticket")
        with ada.attach(spikemesh.open(folder).ticket, folder=tmp_path / "ada", workers=2):
            while not (has_trained.is_set() or closed.done()):
                ada.train()
                has_trained.wait(0.01)
            ada.train(200)
            if is_split:
                hang.wait_until(
                    lambda: bool(find_rises(folder)),
                    lambda: find_rises(folder),
                    lambda: ada.train(10),
                )
                assert not closed.done()
        closed.result()

    rises = find_rises(folder)
    final_warnings = find_logged(caplog, Code.FINAL_LOSS_RISEN)
    if is_split:
        (rise,) = rises
        mine.model.eval()
        assert rise.fields["loss"] == pytest.approx(mine.compute_loss().item(), rel=1e-4)
        assert rise.text in " ".join(run("status", folder)[1].split())
    else:
        assert not rises and not find_logged(caplog, Code.LOSS_RISEN)
    assert len(final_warnings) == is_split


@pytest.mark.parametrize("is_split", [True, False])
def test_workers_taking_turns_are_warned(tmp_path: Path, caplog: pytest.LogCaptureFixture, *, is_split: bool) -> None:
    """The first worker finds out after a restart, although BatchNorm's statistics have changed."""
    folder = tmp_path / "mine"
    buckets = [tmp_path / "bucket"]
    mine = Classifier("me", FIRST_HALF if is_split else MIXED, batch_norm=True)
    with mine.attach(folder, buckets=buckets) as swarm:
        mine.train(50)
    ada = Classifier("ada", SECOND_HALF if is_split else MIXED, batch_norm=True)
    with ada.attach(swarm.invite(), folder=tmp_path / "ada", buckets=buckets):
        ada.train(100)

    caplog.clear()
    mine.attach(folder, buckets=buckets).close()
    assert bool(find_logged(caplog, Code.FINAL_LOSS_RISEN)) == bool(find_rises(folder)) == is_split
    if is_split:
        swarm.run.rollback(next(entry.id for entry in swarm.run.log() if entry.name == "ada"))
        assert not find_rises(folder)


def test_final_weights_are_measured_although_no_check_is_due(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LossMonitor, "is_check_due", False)
    mine = Classifier("me", FIRST_HALF)
    ada = Classifier("ada", SECOND_HALF)
    with mine.attach(tmp_path / "mine") as swarm:
        mine.train(50)
    with mine.attach(tmp_path / "mine", exit_timeout_s=0) as swarm:
        with ada.attach(swarm.invite(), folder=tmp_path / "ada") as other:
            ada.train(100)
        hang.wait_until(lambda: len(swarm.run.log()) == len(other.run.log()), swarm.run.log)
    (rise,) = swarm.run.statistics().worker.notices
    assert rise.code == Code.LOSS_RISEN
    assert find_logged(caplog, Code.FINAL_LOSS_RISEN)
