"""Tests of the demo's schedule, with fake workers. tests/ui/cli/test_swarm.py runs the real demo."""

from __future__ import annotations

import itertools
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from spikemesh.errors import SpikemeshError
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.pooling import GuestStatistics
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.run.pause import read_pause
from spikemesh.ui.demo import swarm
from spikemesh.ui.demo.swarm import FIRST_MEMBERS, FOUNDER, GUEST, KILLED, LATE, NAMES, train_swarm
from tests.ui.demo.statistics import EQUAL, OTHER, make_statistics


class FakeRun:
    """A run that advances by one percent whenever the founder is polled, unless the founder is paused."""

    def __init__(self) -> None:
        self.percent = 0
        self.last_percent = 100
        self.late_digest = EQUAL
        self.guest_tokens = 512
        self.history: list[tuple[int, str, str]] = []


class FakeWorker:
    def __init__(self, run: FakeRun, path: Path) -> None:
        self._run = run
        self.folder = RunFolder(path)
        self.name = path.name
        self.pid: int | None = None
        path.mkdir(exist_ok=True)

    def start(self, ticket: str) -> None:
        self.pid = 1
        self.folder.ticket_path.touch()
        self._run.history.append((self._run.percent, Path(ticket).name, self.name))

    def kill(self) -> None:
        self.pid = None
        self._run.history.append((self._run.percent, "kill", self.name))

    def wait_for_ticket(self) -> str:
        return "public"

    def statistics(self) -> NodeStatistics:
        run = self._run
        if self.name == FOUNDER and not read_pause(self.folder.path, 0.0):
            run.percent = min(run.percent + 1, run.last_percent)
        node = make_statistics(run.late_digest if self.name == LATE else EQUAL, progress=run.percent / 100)
        if self.name != GUEST:
            return node
        guest = GuestStatistics(num_unused_in_a_row=1, last_reason="low reputation")
        return replace(node, role="guest", guest=guest, num_own_tokens=run.guest_tokens)

    check = request_stop = wait_until_stopped = lambda self: None


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> FakeRun:
    run = FakeRun()
    seconds = itertools.count(step=10)  # A healthy run thus takes much longer than a stall may.
    monkeypatch.setattr(swarm, "time", SimpleNamespace(monotonic=seconds.__next__, time=float, sleep=lambda _: None))
    monkeypatch.setattr(swarm, "NodeProcess", lambda folder, _: FakeWorker(run, folder.path))
    monkeypatch.setattr(swarm, "get_current_ticket", lambda folder, invite: "invite")
    return run


def test_only_the_guest_lacks_an_invite_and_the_schedule_holds(run: FakeRun, tmp_path: Path) -> None:
    train_swarm(tmp_path, round_tokens=512, options={})
    assert run.history[:4] == [(0, FOUNDER, FOUNDER), (0, "public", GUEST), *((0, "invite", n) for n in NAMES[1:3])]
    assert run.history[4:] == [(40, "kill", KILLED), (50, "invite", KILLED), (60, "invite", LATE)]
    assert run.percent == 100
    assert not any(read_pause(tmp_path / name, 0.0) for name in NAMES)


def test_members_do_not_train_without_the_guest(run: FakeRun, tmp_path: Path) -> None:
    run.guest_tokens = 0
    with pytest.raises(SpikemeshError, match=f"guest's first update.*{GUEST}: .*low reputation"):
        train_swarm(tmp_path, round_tokens=512, options={})
    assert all(read_pause(tmp_path / name, 0.0) for name in FIRST_MEMBERS)


@pytest.mark.parametrize(("percent", "goal"), [(10, "training to continue"), (90, "all workers to finish")])
def test_a_stalled_run_fails(run: FakeRun, tmp_path: Path, percent: int, goal: str) -> None:
    run.last_percent = percent
    with pytest.raises(SpikemeshError, match=f"gave up waiting for {goal}"):
        train_swarm(tmp_path, round_tokens=512, options={})


def test_differing_digests_fail_only_after_training(run: FakeRun, tmp_path: Path) -> None:
    run.late_digest = OTHER
    with pytest.raises(SpikemeshError, match=f"same digest.*{LATE}: done, digest {OTHER[:12]}"):
        train_swarm(tmp_path, round_tokens=512, options={})
    assert run.percent == 100
