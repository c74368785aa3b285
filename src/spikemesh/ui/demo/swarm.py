"""Train the demo's public run with local processes: an organizer who only seals, and three guests.

One guest is killed and restarted, and one joins late. These events follow the run's progress and not the clock, so they
happen on any machine. A fast one still needs about twenty rounds, because an update holds a limited number of tokens.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from spikemesh.errors import SpikemeshError
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.run.pause import Pause, write_pause
from spikemesh.ui.demo.live import Row, SwarmDisplay, show_swarm
from spikemesh.ui.demo.processes import POLL_S, LocalSwarm, NodeProcess, have_converged
from spikemesh.utils.units import format_duration

ORGANIZER = "organizer"
STEADY = "alice"
KILLED = "bob"
LATE = "carol"
GUESTS = (STEADY, KILLED, LATE)

KILL_AT = 0.2
RESTART_AT = 0.25
LATE_JOIN_AT = 0.4
MAX_START_SHARE = 0.2
"""These are shares of the run's budget. While a guest starts, the others spend at most the last one, and then wait."""

STALL_S = 300.0
"""The demo fails if no update counts for this long."""


class Outcome(NamedTuple):
    """The nodes' final statistics, and all tokens that the guests have trained on, whether or not they were used."""

    organizer: NodeStatistics
    guests: list[NodeStatistics]
    num_trained_tokens: int


def train_swarm(folder: Path) -> Outcome:
    """Run the nodes until the budget is spent and their digests are equal. The run must be in `folder / ORGANIZER`.

    Raises:
        SpikemeshError: If a node exits, or if the run stalls.
    """
    nodes = {name: _make_node(folder, name) for name in (ORGANIZER, *GUESTS)}
    with LocalSwarm([*nodes.values()]), show_swarm() as display:
        watcher = _Watcher(nodes, display)
        display.log("the organizer starts a node, which screens updates and does not train")
        nodes[ORGANIZER].start(str(folder / ORGANIZER))
        ticket = nodes[ORGANIZER].wait_for_ticket()

        display.log(f"{STEADY} and {KILLED} join as guests, with only the public ticket")
        nodes[STEADY].start(ticket)
        nodes[KILLED].start(ticket)
        watcher.wait_for_start(KILLED)

        watcher.wait_for_progress(KILL_AT)
        num_tokens_before_kill = watcher.count_trained_tokens(KILLED)
        nodes[KILLED].kill()
        display.log(f"{KILLED} is killed without warning, and the run continues")

        for progress, name, event in ((RESTART_AT, KILLED, "restarts"), (LATE_JOIN_AT, LATE, "joins late")):
            watcher.wait_for_progress(progress)
            display.log(f"{name} {event}")
            nodes[name].start(ticket)
            watcher.wait_for_start(name)
            display.log(f"{name} has caught up, and is training")

        watcher.wait_until(watcher.has_finished, "all nodes to finish with the same digest")
        return Outcome(
            organizer=watcher.statistics[ORGANIZER],
            guests=[watcher.statistics[name] for name in GUESTS],
            num_trained_tokens=num_tokens_before_kill + sum(map(watcher.count_trained_tokens, GUESTS)),
        )


class _Watcher:
    """Shows the nodes while the demo waits for something, and ends the demo if that does not happen.

    Attributes:
        statistics: The latest statistics of the nodes that are online, by name.
    """

    def __init__(self, nodes: dict[str, NodeProcess], display: SwarmDisplay) -> None:
        self._nodes = nodes
        self._display = display
        self.statistics: dict[str, NodeStatistics] = {}

    @property
    def progress(self) -> float:
        return max((node.progress for node in self.statistics.values()), default=0.0)

    def count_trained_tokens(self, name: str) -> int:
        """Return the tokens that a guest has trained on since its process started."""
        node = self.statistics.get(name)
        return 0 if node is None or node.worker is None else node.worker.num_tokens

    def has_finished(self) -> bool:
        """Return whether all nodes have the final model, and the organizer has measured its loss."""
        if not have_converged([self.statistics.get(name) for name in GUESTS]):
            return False
        digest = self.statistics[STEADY].digest
        organizer = self.statistics[ORGANIZER]
        return organizer.digest == digest and any(point.digest == digest for point in organizer.validation_curve)

    def wait_for_progress(self, progress: float) -> None:
        self.wait_until(lambda: self.progress >= progress, "training to continue")

    def wait_for_start(self, name: str) -> None:
        """Wait until a guest trains. If that takes long, pause the others, who could otherwise finish without it."""

        def is_training() -> bool:
            return self.count_trained_tokens(name) > 0

        limit = self.progress + MAX_START_SHARE
        self.wait_until(lambda: is_training() or self.progress >= limit, f"{name} to train")
        if is_training():
            return
        others = [self._nodes[other].folder.path for other in self.statistics.keys() - {ORGANIZER, name}]
        for path in others:
            write_pause(path, Pause(since_s=time.time()))
        self.wait_until(is_training, f"{name} to train")
        for path in others:
            write_pause(path, None)

    def wait_until(self, condition: Callable[[], bool], goal: str) -> None:
        """Poll the nodes until `condition` holds. `goal` describes it, and follows "waiting for" in an error."""
        advanced_s = time.monotonic()
        while True:
            old_progress = self.progress
            rows = [_poll(node) for node in self._nodes.values()]
            self.statistics = {row.name: row.statistics for row in rows if row.statistics}
            self._display.update(rows)
            if condition():
                return

            if self.progress > old_progress:
                advanced_s = time.monotonic()
            if time.monotonic() - advanced_s > STALL_S:
                raise SpikemeshError(
                    f"the demo gave up waiting for {goal} after {format_duration(STALL_S)}.",
                    hint=f"See the logs in {self._nodes[ORGANIZER].folder.path.parent}.",
                )
            time.sleep(POLL_S)


def _make_node(folder: Path, name: str) -> NodeProcess:
    options = ["--name", name, "--bind", "127.0.0.1:0", "--threads", "1"]
    # The user is waiting, so the nodes yield neither to other programs nor to the battery.
    options += ["--set", "nice=0", "--set", "pause-on-battery=false"]
    if name == ORGANIZER:
        options.append("--no-train")
    return NodeProcess(RunFolder(folder / name), options)


def _poll(node: NodeProcess) -> Row:
    """Return a node's row. Until a new process has written its ticket, the statistics on disk are stale."""
    node.check()
    is_running = node.pid is not None
    is_ready = is_running and node.folder.ticket_path.exists()
    return Row(node.name, is_running, node.statistics() if is_ready else None)
