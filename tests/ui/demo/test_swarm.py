"""Tests of the demo's schedule, with fake nodes and a fake clock."""

from __future__ import annotations

import itertools
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from spikemesh.errors import SpikemeshError
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.statistics import NodeStatistics, ValidationPoint
from spikemesh.run.pause import read_pause
from spikemesh.ui.demo import swarm
from spikemesh.ui.demo.swarm import KILLED, LATE, ORGANIZER, STEADY, train_swarm
from tests.ui.demo.statistics import EQUAL, OTHER, make_statistics


class FakeRun:
    """A run that advances by one percent whenever the steady guest is polled, unless that guest is paused."""

    def __init__(self) -> None:
        self.percent = 0
        self.polls_to_start = 0
        self.diverged_name = ""
        self.history: list[tuple[int, str]] = []


class FakeNode:
    def __init__(self, run: FakeRun, folder: RunFolder) -> None:
        self._run = run
        self.folder = folder
        self.name = folder.path.name
        self.pid: int | None = None
        folder.path.mkdir()

    def start(self, ticket: str) -> None:
        self.pid = 1
        self._polls_left = self._run.polls_to_start if self.name in (KILLED, LATE) else 0
        self.folder.ticket_path.touch()

    def kill(self) -> None:
        self.pid = None

    def statistics(self) -> NodeStatistics | None:
        run = self._run
        self._polls_left -= 1
        if self._polls_left >= 0:
            return None
        if self._polls_left == -1:
            run.history.append((run.percent, self.name))
        if self.name == STEADY and not read_pause(self.folder.path, 0.0):
            run.percent = min(run.percent + 1, 100)
        node = make_statistics(OTHER if self.name == run.diverged_name else EQUAL, progress=run.percent / 100)
        point = ValidationPoint(num_tokens=node.num_tokens, bits_per_byte=2.0, digest=EQUAL, signer="")
        return replace(node, validation_curve=(point,))

    check = wait_for_ticket = request_stop = wait_until_stopped = lambda self: None


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> FakeRun:
    run = FakeRun()
    seconds = itertools.count()
    monkeypatch.setattr(swarm, "time", SimpleNamespace(monotonic=seconds.__next__, time=float, sleep=lambda _: None))
    monkeypatch.setattr(swarm, "NodeProcess", lambda folder, _: FakeNode(run, folder))
    return run


@pytest.mark.parametrize("polls_to_start", [0, 200])
def test_guests_arrive_mid_run_however_slowly_they_start(run: FakeRun, tmp_path: Path, polls_to_start: int) -> None:
    run.polls_to_start = polls_to_start
    outcome = train_swarm(tmp_path)
    assert [name for _, name in run.history] == [ORGANIZER, STEADY, KILLED, KILLED, LATE]
    assert all(20 < percent < 70 for percent, _ in run.history[-2:])
    # The killed process has trained too.
    assert outcome.num_trained_tokens == 4 * make_statistics().worker.num_tokens


@pytest.mark.parametrize("name", [ORGANIZER, LATE])
def test_differing_digests_fail_after_training(run: FakeRun, tmp_path: Path, name: str) -> None:
    run.diverged_name = name
    with pytest.raises(SpikemeshError, match="same digest"):
        train_swarm(tmp_path)
    assert run.percent == 100
