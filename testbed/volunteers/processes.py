"""Start, hold and inspect volunteer subprocesses in tests. `testbed.volunteers.join` is the program that they run."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.ui.demo.processes import NodeProcess
from testbed import hang
from testbed.volunteers.join import ACKNOWLEDGED, GATE, WAITING

ROOT = Path(__file__).parent.parent.parent
PROGRAM = f"import os, runpy; os.chdir({str(ROOT)!r}); runpy.run_module('testbed.volunteers.join', run_name='__main__')"


class ControlledVolunteer(NodeProcess):
    """A `spikemesh join` process that a test can hold between rounds.

    Args:
        step_s: Use a fake trainer that takes this long per step. If None, train a real model.
        prefix: Arguments to put before the command, such as `ip netns exec NAME`.
    """

    def __init__(
        self,
        folder: Path,
        options: Sequence[str] = (),
        *,
        step_s: float | None = 0.05,
        prefix: Sequence[str] = (),
    ) -> None:
        program = [*prefix, sys.executable, "-c", PROGRAM]
        super().__init__(
            RunFolder(folder), list(options), [*program, *(["--cheap", str(step_s)] if step_s is not None else [])]
        )

    def start(self, run: str, *, reset_status: bool = True) -> None:
        """Start the process. Unless `reset_status` is False, delete the previous status file and its totals."""
        self.folder.path.mkdir(exist_ok=True)
        if reset_status:
            self.folder.status_path.unlink(missing_ok=True)
        self._path(WAITING).unlink(missing_ok=True)
        super().start(run)

    def hold(self, after: int = 0) -> None:
        """Make the process wait before its next round, once it has run `after` rounds. See `is_held`."""
        self.folder.path.mkdir(exist_ok=True)
        self._path("lock").touch()  # Otherwise the node would refuse a folder that contains other files.
        self._path(GATE).write_text(str(after))

    def release(self) -> None:
        self._path(GATE).unlink(missing_ok=True)
        self._path(WAITING).unlink(missing_ok=True)

    def wait_until_stopped(self) -> None:
        super().wait_until_stopped()
        self.release()  # Releasing earlier could let it finish another round before it stops.

    def current_statistics(self) -> NodeStatistics | None:
        """Return the statistics, or None while the status file lags behind what the node has published."""
        statistics = self.statistics()
        return statistics if statistics is not None and statistics.num_own_updates >= len(self.acknowledged()) else None

    @property
    def is_held(self) -> bool:
        return self._path(WAITING).exists()

    def acknowledged(self) -> list[bytes]:
        """Return the ids of the updates for which `Node.publish` has returned True."""
        path = self._path(ACKNOWLEDGED)
        data = path.read_bytes() if path.exists() else b""
        return [data[start : start + 32] for start in range(0, len(data), 32)]

    def _path(self, name: str) -> Path:
        return self.folder.path / name


def start_all(members: Sequence[ControlledVolunteer]) -> str:
    """Start the first volunteer, then the others with its ticket. Return the ticket."""
    first, *others = members
    first.start(str(first.folder.path))
    ticket = first.wait_for_ticket()
    for member in others:
        member.start(ticket)
    for member in others:
        member.wait_for_ticket()
    return ticket


def wait_for(condition: Callable[[], bool], members: Sequence[NodeProcess]) -> float:
    """Wait for `condition` and return the elapsed seconds. Fail on a timeout or if a volunteer exits."""

    def check_alive() -> None:
        for member in members:
            member.check()

    return hang.wait_until(condition, lambda: [(member.name, member.statistics()) for member in members], check_alive)


def train_more_rounds(members: Sequence[ControlledVolunteer], count: int = 3) -> None:
    """Let every volunteer publish at least `count` more rounds, then hold them all."""

    def published() -> list[int]:
        return [statistics.num_own_updates if (statistics := member.statistics()) else 0 for member in members]

    before = [len(member.acknowledged()) for member in members]
    for member in members:
        member.release()
    wait_for(lambda: all(now >= then + count for now, then in zip(published(), before, strict=True)), members)
    for member in members:
        member.hold()
    wait_for(lambda: all(member.is_held for member in members), members)


def wait_until_equal(members: Sequence[ControlledVolunteer], *, num_others: int = 0) -> None:
    """Wait until the volunteers converge, with `num_others` updates from other signers."""
    wait_for(lambda: all_equal([member.current_statistics() for member in members], num_others), members)


def all_equal(statistics: Sequence[NodeStatistics | None], num_others: int = 0) -> bool:
    """Return whether all digests match and cover the volunteers' own updates plus `num_others`."""
    known = [s for s in statistics if s is not None]
    num_updates = sum(s.num_own_updates for s in known) + num_others
    return (
        len(known) == len(statistics)
        and all(s.num_updates == num_updates for s in known)
        and len({(s.set_digest, s.digest) for s in known}) == 1
        and not any(s.is_about_to_average for s in known)
    )
