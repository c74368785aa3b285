"""Train the demo's public run with local worker processes. One is a guest, one is killed, and one joins late.

Four workers start together, and a fifth joins late. The first worker, the *founder*, has the new run in its folder, and
the others join with a ticket. The *guest* has the public ticket, which holds no invite, so its updates count only once
the founder has screened them. The demo succeeds if the guest's work counts, and if all five end with the same *digest*,
the hash of their merged weights, despite the events in `SCHEDULE`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from spikemesh.errors import SpikemeshError
from spikemesh.run.config.node_config import decode_dataset
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import get_current_ticket
from spikemesh.run.pause import Pause, write_pause
from spikemesh.ui.demo.live import Row, SwarmDisplay, show_swarm
from spikemesh.ui.demo.processes import POLL_S, LocalSwarm, NodeProcess, have_converged
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.units import format_duration

NUM_FIRST_WORKERS = 4
"""The number of workers that train from the start."""

NAMES = tuple(f"worker-{number}" for number in range(1, NUM_FIRST_WORKERS + 2))
FOUNDER = NAMES[0]
KILLED = NAMES[1]
GUEST = NAMES[NUM_FIRST_WORKERS - 1]
LATE = NAMES[-1]
FIRST_MEMBERS = NAMES[: NUM_FIRST_WORKERS - 1]

SCHEDULE = (
    (0.4, KILLED, "was killed"),
    (0.5, KILLED, "was restarted"),
    (0.6, LATE, "joins late"),
)
"""(fraction of the run, worker, log text). At that point, the worker is killed if it runs, and started otherwise."""

STALL_S = 180.0
STALL_ROUNDS = 8
"""The demo fails if no update counts for `STALL_S` plus the time of this many rounds, which depends on the preset."""


def train_swarm(folder: Path, *, round_tokens: int, options: Mapping[str, object]) -> None:
    """Run the workers until all have finished with equal digests.

    Args:
        round_tokens: The number of tokens in one round of a worker.
        options: The options with which the workers read the dataset, by their names in `config.toml`.

    Raises:
        SpikemeshError: If a worker exits, or if the run stalls.
    """
    workers = {name: _make_worker(folder, name, options) for name in NAMES}
    with LocalSwarm([*workers.values()]):
        # The members wait for the guest's first update. They could spend a small budget before it has been screened.
        for name in FIRST_MEMBERS:
            _pause_before_start(workers[name].folder)
        invite_ticket = _start_first_workers(workers)

        with show_swarm() as display:
            watcher = _Watcher([*workers.values()], display, round_tokens)
            display.log(f"{GUEST} has joined as a guest, with only the public ticket")
            watcher.wait_until(_has_guest_counted, "the guest's first update to count")
            display.log(f"{FOUNDER} has screened the guest's first update, and it counts")
            for name in FIRST_MEMBERS:
                write_pause(workers[name].folder.path, None)

            for due_at, name, text in SCHEDULE:
                watcher.wait_for_progress(due_at)
                if workers[name].pid is None:
                    workers[name].start(invite_ticket)
                else:
                    workers[name].kill()
                display.log(f"{name} {text}")
            watcher.wait_until(_have_finished, "all workers to finish with the same digest")
            _wait_for_last_point(workers[FOUNDER])


class _Watcher:
    """Shows the workers while the demo waits for something, and ends the demo if that does not happen."""

    def __init__(self, workers: Sequence[NodeProcess], display: SwarmDisplay, round_tokens: int) -> None:
        self._workers = workers
        self._display = display
        self._round_tokens = round_tokens
        self._top_tokens_per_s = 0.0

    def wait_for_progress(self, fraction: float) -> None:
        def is_reached(rows: Sequence[Row]) -> bool:
            return any(row.statistics.progress >= fraction for row in rows if row.statistics)

        self.wait_until(is_reached, "training to continue")

    def wait_until(self, condition: Callable[[Sequence[Row]], bool], goal: str) -> None:
        """Poll the workers until `condition` holds. `goal` describes it, and follows "waiting for" in an error."""
        num_tokens = 0
        advanced_s = time.monotonic()
        while True:
            rows = [_poll(worker) for worker in self._workers]
            self._display.update(rows)
            if condition(rows):
                return

            for node in (row.statistics for row in rows if row.statistics):
                if node.num_tokens > num_tokens:
                    num_tokens = node.num_tokens
                    advanced_s = time.monotonic()
                if node.worker is not None:
                    self._top_tokens_per_s = max(self._top_tokens_per_s, node.worker.tokens_per_s)
            round_s = self._round_tokens / self._top_tokens_per_s if self._top_tokens_per_s else 0.0
            stalled_s = time.monotonic() - advanced_s
            if stalled_s > STALL_S + STALL_ROUNDS * round_s:
                states = "; ".join(map(_describe_worker, rows))
                raise SpikemeshError(
                    f"the demo gave up waiting for {goal} after {format_duration(stalled_s)} ({states}).",
                    hint=f"See the logs in {self._workers[0].folder.path.parent}.",
                )
            time.sleep(POLL_S)


def _has_guest_counted(rows: Sequence[Row]) -> bool:
    guest = rows[NAMES.index(GUEST)].statistics
    return guest is not None and guest.num_own_tokens > 0


def _have_finished(rows: Sequence[Row]) -> bool:
    return have_converged([row.statistics for row in rows])


def _wait_for_last_point(founder: NodeProcess) -> None:
    """Give the founder, which is the sealer, some time to end the validation curve with the final model."""
    deadline_s = time.monotonic() + STALL_S
    while time.monotonic() < deadline_s:
        stats = _poll(founder).statistics
        if stats is not None and any(point.digest == stats.digest for point in stats.validation_curve):
            return
        time.sleep(POLL_S)


def _make_worker(folder: Path, name: str, options: Mapping[str, object]) -> NodeProcess:
    arguments = ["--name", name, "--bind", "127.0.0.1:0", "--threads", "1"]
    arguments.append("--no-pause-on-battery")  # The user is watching, and it takes only minutes.
    for option, value in options.items():
        if option == "data":
            value = decode_dataset(str(value))
        arguments.append(f"--{option}" if value is True else f"--{option}={value}")
    return NodeProcess(RunFolder(folder / name), arguments)


def _pause_before_start(folder: RunFolder) -> None:
    folder.path.mkdir(exist_ok=True)
    (folder.path / "lock").touch()  # Without it, `join` refuses a folder that already contains a file.
    write_pause(folder.path, Pause(since_s=time.time()))


def _start_first_workers(workers: Mapping[str, NodeProcess]) -> str:
    """Start the founder, and then the other first workers at once. Return the ticket that holds an invite."""
    founder = workers[FOUNDER]
    with show_progress() as progress:
        progress.begin("starting the workers", 0)
        founder.start(str(founder.folder.path))
        public_ticket = founder.wait_for_ticket()
        invite_ticket = get_current_ticket(founder.folder, invite="default")  # Every new run has this invite.
        workers[GUEST].start(public_ticket)
        for name in FIRST_MEMBERS[1:]:
            workers[name].start(invite_ticket)
        for name in NAMES[:NUM_FIRST_WORKERS]:
            workers[name].wait_for_ticket()
    return invite_ticket


def _poll(worker: NodeProcess) -> Row:
    """Return a worker's row. Until a new process has written its ticket, the statistics on disk are stale."""
    worker.check()
    is_running = worker.pid is not None
    is_ready = is_running and worker.folder.ticket_path.exists()
    return Row(worker.name, is_running, worker.statistics() if is_ready else None)


def _describe_worker(row: Row) -> str:
    node = row.statistics
    if node is None or node.worker is None:
        return f"{row.name}: {'starting' if row.is_running else 'offline'}"
    text = f"{row.name}: {node.worker.state}, digest {node.digest[:12]}"
    if node.guest is not None and node.guest.num_unused_in_a_row:
        text += f", last update not used: {node.guest.last_reason}"
    return text
