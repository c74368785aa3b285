"""Train the demo's model with local worker processes, of which one is killed and one joins late.

Four workers start together, and a fifth joins late. Each reads the dataset in its own order. The first worker,
the *founder*, has the new run in its folder, and the others join with its ticket. The demo succeeds if all five end
with the same *digest*, the hash of their merged weights, despite the events in `SCHEDULE`.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from spikemesh.errors import SpikemeshError
from spikemesh.run.config.node_config import decode_dataset
from spikemesh.run.folder import RunFolder
from spikemesh.run.pause import Pause, write_pause
from spikemesh.ui.demo.live import Row, show_swarm
from spikemesh.ui.demo.processes import POLL_S, LocalSwarm, NodeProcess, have_converged
from spikemesh.ui.display.progress import show_progress

NUM_FIRST_WORKERS = 4
"""The number of workers that train from the start."""

NAMES = tuple(f"worker-{number}" for number in range(1, NUM_FIRST_WORKERS + 2))
FOUNDER = NAMES[0]
KILLED = NAMES[1]
LATE = NAMES[-1]

SCHEDULE = (
    (0.4, KILLED, "was killed"),
    (0.5, KILLED, "was restarted"),
    (0.6, LATE, "joins late"),
)
"""(fraction of the run, worker, log text). At that point, the worker is killed if it runs, and started otherwise."""

AGREE_TIMEOUT_S = 120.0


def train_swarm(folder: Path, *, seed: int, options: Mapping[str, object]) -> None:
    """Run the workers until all have finished with equal digests.

    Args:
        options: The options with which the workers read the dataset, by their names in `config.toml`.

    Raises:
        SpikemeshError: If a worker exits, or the digests still differ `AGREE_TIMEOUT_S` after all have finished.
    """
    workers = {name: _make_worker(folder, name, seed, options) for name in NAMES}
    with LocalSwarm([*workers.values()]):
        ticket = _start_together([workers[name] for name in NAMES[:NUM_FIRST_WORKERS]])
        schedule = list(SCHEDULE)
        deadline_s = None
        with show_swarm() as display:
            while True:
                rows = [_poll(worker) for worker in workers.values()]
                display.update(rows)
                statuses = [row.statistics.worker for row in rows if row.statistics and row.statistics.worker]
                if schedule:
                    due_at, name, text = schedule[0]
                    if any(row.statistics.progress >= due_at for row in rows if row.statistics):
                        del schedule[0]
                        if workers[name].pid is None:
                            workers[name].start(ticket)
                        else:
                            workers[name].kill()
                        display.log(f"{name} {text}")
                elif have_converged([row.statistics for row in rows]):
                    _wait_for_last_point(workers[FOUNDER])
                    return
                elif sum(status.state == "done" for status in statuses) == len(rows):
                    # The last updates may still be on their way.
                    deadline_s = deadline_s or time.monotonic() + AGREE_TIMEOUT_S
                    if time.monotonic() > deadline_s:
                        raise SpikemeshError(_describe_disagreement(folder, rows))
                time.sleep(POLL_S)


def _wait_for_last_point(founder: NodeProcess) -> None:
    """Give the founder, which is the sealer, some time to end the validation curve with the final model."""
    deadline_s = time.monotonic() + AGREE_TIMEOUT_S
    while time.monotonic() < deadline_s:
        stats = _poll(founder).statistics
        if stats is not None and any(point.digest == stats.digest for point in stats.validation_curve):
            return
        time.sleep(POLL_S)


def _make_worker(folder: Path, name: str, seed: int, options: Mapping[str, object]) -> NodeProcess:
    own_seed = seed * 1000 + NAMES.index(name)
    arguments = ["--name", name, "--seed", str(own_seed), "--bind", "127.0.0.1:0", "--threads", "1"]
    arguments.append("--no-pause-on-battery")  # The user is watching, and it takes only minutes.
    for option, value in options.items():
        if option == "data":
            value = decode_dataset(str(value))
        arguments.append(f"--{option}" if value is True else f"--{option}={value}")
    return NodeProcess(RunFolder(folder / name), arguments)


def _start_together(workers: Sequence[NodeProcess]) -> str:
    """Start the founder, then all others at once, and return the founder's ticket.

    The founder is paused meanwhile. Otherwise it would train the first part of the budget alone.
    """
    founder, *others = workers
    write_pause(founder.folder.path, Pause(since_s=time.time()))
    try:
        with show_progress() as progress:
            progress.begin("starting the workers", 0)
            founder.start(str(founder.folder.path))
            ticket = founder.wait_for_ticket()
            for worker in others:
                worker.start(ticket)
            for worker in others:
                worker.wait_for_ticket()
    finally:
        write_pause(founder.folder.path, None)
    return ticket


def _poll(worker: NodeProcess) -> Row:
    """Return a worker's row. Until a new process has written its ticket, the statistics on disk are stale."""
    worker.check()
    is_running = worker.pid is not None
    is_ready = is_running and worker.folder.ticket_path.exists()
    return Row(worker.name, is_running, worker.statistics() if is_ready else None)


def _describe_disagreement(folder: Path, rows: Sequence[Row]) -> str:
    digests = ", ".join(f"{name}: {s.digest[:12]} from {s.num_updates} updates" for name, _, s in rows if s)
    return (
        f"the workers' digests still differ {AGREE_TIMEOUT_S:.0f} s after training ended ({digests}). "
        f"See the logs in {folder}."
    )
