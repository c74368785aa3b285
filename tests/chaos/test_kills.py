"""Kill training volunteers many times, while their disks fill up or turn read-only and their clocks jump.

A kill happens at a random disk call, in the middle of a write, or shortly after a call. The founder seals every
few updates, so kills also interrupt the signing and the adoption of manifests. At the end, all volunteers restart
without faults. They must converge with no acknowledged update lost or applied twice. `SEED` determines every kill
and fault.
"""

from __future__ import annotations

import errno
import os
import random
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest

from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.statistics import NodeStatistics
from testbed.hang import HANG_S, wait_until
from testbed.machine import faults_library, make_read_only, small_disk
from testbed.volunteers.join import create_fake_run
from testbed.volunteers.processes import ControlledVolunteer
from tests.chaos.fork_server import MOMENT, Launch, Signal
from tests.thorough import IS_THOROUGH
from tests.volunteers.audit import audit

pytestmark = pytest.mark.long

ROOT = Path(__file__).parent.parent.parent
SEED = 5
NUM_VOLUNTEERS = 5
NUM_KILLS = 200 if IS_THOROUGH else 70

LAST_CALL = 500
"""The latest disk call at which a fault occurs. It is late enough for most processes to publish first."""

FIRST_KILLS = 10
"""Kills among the other volunteers before the first one, whose ticket they all use, is killed too."""

EXIT_CODES = {errno.ENOSPC: 5, errno.EROFS: 7}
EXIT_NO_PEER = 4
"""Exit code of a volunteer that could not reach any peer, because all were down at that moment."""


@pytest.fixture(scope="module")
def faults(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return faults_library(tmp_path_factory.mktemp("faults"))


class ForkServer:
    """The client of `tests.chaos.fork_server`. It tracks which volunteers are running and how the others exited."""

    def __init__(self, faults: Path) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.chaos.fork_server"],
            cwd=ROOT,
            env=os.environ | {"LD_PRELOAD": str(faults), "OPENBLAS_NUM_THREADS": "1"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self._process.stdout is not None
        os.set_blocking(self._process.stdout.fileno(), False)
        self._unread = b""
        self.running = set[str]()
        self.ended: dict[str, int] = {}

    def start(self, launch: Launch) -> None:
        self.ended.pop(launch.name, None)
        self.running.add(launch.name)
        self._send(launch)

    def signal(self, name: str, number: signal.Signals) -> None:
        """Send a signal to a volunteer, unless it has already exited."""
        self._send(Signal(name, number))

    def _send(self, command: Launch | Signal) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(msgspec.json.encode(command) + b"\n")
        self._process.stdin.flush()

    def poll(self) -> None:
        """Read the exit statuses that the server has reported since the last call."""
        assert self._process.stdout is not None and self._process.poll() is None, "the fork server exited"
        *lines, self._unread = (self._unread + (self._process.stdout.read() or b"")).split(b"\n")
        for name, status in map(msgspec.json.decode, lines):
            self.running.remove(name)
            self.ended[name] = status

    def is_empty(self) -> bool:
        self.poll()
        return not self.running

    def close(self) -> None:
        self._process.communicate()


@pytest.fixture
def server(faults: Path) -> Iterator[ForkServer]:
    server = ForkServer(faults)
    try:
        yield server
    finally:
        server.close()


class Swarm:
    """Five volunteers, with a count of how their processes ended."""

    def __init__(self, root: Path, server: ForkServer) -> None:
        self.server = server
        self.rng = random.Random(SEED)
        create_fake_run(root / "v0")
        self.members = [ControlledVolunteer(root / f"v{number}") for number in range(NUM_VOLUNTEERS)]
        self.launches: dict[str, Launch] = {}
        self.ends: Counter[str] = Counter()
        self.num_started = 0

    def start(self, member: ControlledVolunteer, *, with_fault: bool) -> None:
        self.num_started += 1
        folder = member.folder
        launch = Launch(
            name=member.name,
            folder=str(folder.path),
            run=str(folder.path) if folder.has_genesis else self.members[0].folder.ticket_path.read_text().strip(),
            seed=self.num_started,
            **(self._draw_fault() if with_fault else {"clock_jumps": False}),
        )
        if not with_fault:
            folder.status_path.unlink(missing_ok=True)
        self.launches[member.name] = launch
        self.server.start(launch)

    def _draw_fault(self) -> dict[str, int | bool]:
        kind = self.rng.choices(["moment", "call", "write", "full", "read-only"], [3, 4, 2, 1, 1])[0]
        fault = {"moment": MOMENT, "call": 0, "write": -1, "full": errno.ENOSPC, "read-only": errno.EROFS}
        return {"at": self.rng.randint(1, LAST_CALL), "fault": fault[kind], "keeps_failing": fault[kind] > 0}

    @property
    def num_killed(self) -> int:
        return self.ends["killed at a moment"] + self.ends["killed at a call"]

    def kill_repeatedly(self, members: list[ControlledVolunteer], num_kills: int) -> None:
        """Restart each volunteer that exits, until there have been `num_kills` kills in total."""
        for number in range(self.num_killed + 1, num_kills + 1):
            wait_until(lambda number=number: self._have_killed(members, number), self.describe)  # type: ignore[misc]

    def _have_killed(self, members: list[ControlledVolunteer], number: int) -> bool:
        self.server.poll()
        for member in members:
            if member.name in self.server.ended:
                self._check_exit(member, self.server.ended[member.name])
                self.start(member, with_fault=True)
        return self.num_killed >= number

    def _check_exit(self, member: ControlledVolunteer, status: int) -> None:
        """Check that a process ended by its planned kill, or with the exit code and message of its fault."""
        launch = self.launches[member.name]
        if os.WIFSIGNALED(status):
            assert os.WTERMSIG(status) == signal.SIGKILL, f"{member.name}: signal {os.WTERMSIG(status)}"
            self.ends["killed at a call" if launch.at and launch.fault != MOMENT else "killed at a moment"] += 1
            return
        code = os.waitstatus_to_exitcode(status)
        last = member.log_path.read_text().strip().splitlines()[-1]
        expected = {EXIT_CODES.get(launch.fault, EXIT_NO_PEER), EXIT_NO_PEER}
        assert code in expected, f"{member.name} {launch}: code {code}, {last}"
        assert last.startswith("spikemesh: "), last
        self.ends[{5: "disk full", 7: "disk read-only", EXIT_NO_PEER: "no peer"}[code]] += 1

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait for `condition`, and fail if a volunteer exits in the meantime."""

        def check_alive() -> None:
            self.server.poll()
            assert not self.server.ended, [m.log_path.read_text()[-2000:] for m in self.members]

        wait_until(condition, self.describe, check_alive)

    def describe(self) -> object:
        return self.ends, [member.statistics() for member in self.members]


def test_repeated_kills_lose_and_duplicate_nothing(server: ForkServer, tmp_path: Path) -> None:
    swarm = Swarm(tmp_path, server)
    first, *others = swarm.members
    swarm.start(first, with_fault=False)
    swarm.wait_until(first.folder.ticket_path.exists)
    for member in others:
        swarm.start(member, with_fault=True)
    swarm.kill_repeatedly(others, FIRST_KILLS)
    server.signal(first.name, signal.SIGKILL)
    swarm.kill_repeatedly(swarm.members, NUM_KILLS)
    restart_and_converge(swarm)
    replica = audit(swarm.members)
    num_sealed = replica.records.manifest.body.num_updates
    assert swarm.ends["killed at a call"] > NUM_KILLS / 4 < swarm.ends["killed at a moment"]
    assert swarm.ends["disk full"] and swarm.ends["disk read-only"]
    assert replica.records.num_visible > NUM_KILLS
    assert num_sealed > NUM_KILLS / 2
    assert not [*tmp_path.glob("*/identity-*.key")], "a node falsely detected a duplicate key"


def restart_and_converge(swarm: Swarm) -> None:
    """Restart all volunteers without faults, wait for convergence, and stop them."""
    server = swarm.server
    for member in swarm.members:
        server.signal(member.name, signal.SIGKILL)
    wait_until(server.is_empty, swarm.describe)
    for member in swarm.members:
        member.hold()
        swarm.start(member, with_fault=False)
    swarm.wait_until(lambda: all_same([m.statistics() for m in swarm.members]))
    for member in swarm.members:
        server.signal(member.name, signal.SIGINT)
    wait_until(server.is_empty, swarm.describe)
    assert set(server.ended.values()) == {0}, server.ended


def all_same(statuses: list[NodeStatistics | None]) -> bool:
    """Return whether all digests match. Counts are not checked, because sequence numbers may have gaps."""
    is_settled = all(s is not None and not s.is_about_to_average for s in statuses)
    return is_settled and len({(s.set_digest, s.digest) for s in statuses if s}) == 1


def test_fault_library_moves_only_the_wall_clock(faults: Path) -> None:
    code = (
        "import ctypes, time; wall, steady = time.time(), time.monotonic();"
        "ctypes.CDLL(None).faults_jump(ctypes.c_long(-86400));"
        "print(round(time.time() - wall), round(time.monotonic() - steady))"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], env=os.environ | {"LD_PRELOAD": str(faults)}, capture_output=True, text=True
    )
    assert done.stdout.split() == ["-86400", "0"]


def test_join_on_a_read_only_disk_prints_a_one_line_error(tmp_path: Path) -> None:
    with small_disk(tmp_path, "8m"):
        folder = RunFolder(create_fake_run(tmp_path / "node").path)
        make_read_only(tmp_path)
        command = [sys.executable, "-m", "spikemesh", "join", str(folder.path), "--bind", "127.0.0.1:0"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S)
        assert done.returncode == 7
        assert "Fix the permissions" in done.stderr and len(done.stderr.strip().splitlines()) == 1
