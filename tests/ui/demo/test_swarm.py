"""Tests of the demo's schedule, with fake workers. tests/ui/cli/test_swarm.py runs the real demo."""

from __future__ import annotations

from pathlib import Path

import pytest

from spikemesh.errors import SpikemeshError
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.run.pause import read_pause
from spikemesh.ui.demo import swarm
from spikemesh.ui.demo.swarm import FOUNDER, KILLED, LATE, NAMES, train_swarm
from tests.ui.demo.statistics import EQUAL, OTHER, make_statistics


class FakeRun:
    """A run that advances by one percent whenever the founder is polled, unless the founder is paused."""

    def __init__(self) -> None:
        self.percent = 0
        self.late_digest = EQUAL
        self.history: list[tuple[int, str, str]] = []


class FakeWorker:
    def __init__(self, run: FakeRun, path: Path) -> None:
        self._run = run
        self.folder = RunFolder(path)
        self.name = path.name
        self.pid: int | None = None
        path.mkdir(exist_ok=True)

    def start(self, _: str) -> None:
        self.pid = 1
        self.folder.ticket_path.touch()
        self._run.history.append((self._run.percent, "start", self.name))

    def kill(self) -> None:
        self.pid = None
        self._run.history.append((self._run.percent, "kill", self.name))

    def wait_for_ticket(self) -> str:
        assert read_pause(self.folder.path.with_name(FOUNDER), 0.0), "the founder must wait for the others"
        return "ticket"

    def statistics(self) -> NodeStatistics:
        run = self._run
        if self.name == FOUNDER:
            assert not read_pause(self.folder.path, 0.0)
            run.percent += 1
        return make_statistics(run.late_digest if self.name == LATE else EQUAL, progress=min(1, run.percent / 100))

    check = request_stop = wait_until_stopped = lambda self: None


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> FakeRun:
    run = FakeRun()
    monkeypatch.setattr(swarm, "NodeProcess", lambda folder, _: FakeWorker(run, folder.path))
    monkeypatch.setattr(swarm, "POLL_S", 0.0)
    monkeypatch.setattr(swarm, "AGREE_TIMEOUT_S", 0.0)
    return run


def test_killed_worker_stays_down_for_a_tenth_of_the_run(run: FakeRun, tmp_path: Path) -> None:
    train_swarm(tmp_path, seed=0, options={})
    assert run.history[:4] == [(0, "start", name) for name in NAMES[:4]]
    assert run.history[4:] == [(40, "kill", KILLED), (50, "start", KILLED), (60, "start", LATE)]
    assert run.percent == 100


def test_differing_digests_fail_only_after_training(run: FakeRun, tmp_path: Path) -> None:
    run.late_digest = OTHER
    with pytest.raises(SpikemeshError, match=f"digests still differ.*{LATE}: {OTHER[:12]}"):
        train_swarm(tmp_path, seed=0, options={})
    assert run.percent >= 100
