"""Train the demo's model with local worker processes, of which one is killed and one joins late.

The first worker's folder holds the new run, and the others join with its ticket.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

from spikemesh.errors import SpikemeshError
from spikemesh.run.folder import RunFolder
from spikemesh.run.pause import Pause, write_pause
from spikemesh.ui.demo.live import Row, show_swarm
from spikemesh.ui.demo.processes import POLL_S, LocalSwarm, NodeProcess, have_converged
from spikemesh.ui.demo.state import DemoState
from spikemesh.ui.display.progress import show_progress

NUM_SHARDS = 4
"""The number of workers that train from the start. The late worker shares the founder's data shard."""

NAMES = tuple(f"worker-{number}" for number in range(1, NUM_SHARDS + 2))
FOUNDER = NAMES[0]
KILLED = NAMES[1]
LATE = NAMES[-1]

KILL_AT = 0.4
RESTART_AT = 0.5
LATE_AT = 0.6
SCHEDULE = (
    (KILL_AT, KILLED, "was killed with SIGKILL"),
    (RESTART_AT, KILLED, "was restarted"),
    (LATE_AT, LATE, "joins late"),
)
"""At each fraction of the run, a worker is killed if it is running, and started otherwise."""

AGREE_TIMEOUT_S = 120.0


def train_swarm(folder: Path, state: DemoState) -> None:
    """Run the workers until all have finished with equal digests. Save `state` after each scheduled event.

    Raises:
        SpikemeshError: If a worker exits, or the digests still differ `AGREE_TIMEOUT_S` after all have finished.
    """
    workers = {name: _make_worker(folder, name, state) for name in NAMES}
    with LocalSwarm([*workers.values()]):
        ticket = _start_together([workers[name] for name in find_running(state.num_events)])
        deadline_s = None
        with show_swarm() as display:
            while True:
                rows = [_poll(worker) for worker in workers.values()]
                display.update(rows)
                statuses = [row.statistics.worker for row in rows if row.statistics and row.statistics.worker]
                if state.num_events < len(SCHEDULE):
                    due_at, name, text = SCHEDULE[state.num_events]
                    if any(status.progress >= due_at for status in statuses):
                        _kill_or_start(workers[name], ticket)
                        state.num_events += 1
                        state.save(folder)
                        display.log(f"{name} {text}")
                elif have_converged([row.statistics for row in rows]):
                    return
                elif sum(status.state == "done" for status in statuses) == len(rows):
                    deadline_s = deadline_s or time.monotonic() + AGREE_TIMEOUT_S
                    if time.monotonic() > deadline_s:
                        raise SpikemeshError(_describe_disagreement(folder, rows))
                time.sleep(POLL_S)


def find_running(num_events: int) -> list[str]:
    """Return the names of the workers that run after the first `num_events` events of `SCHEDULE`."""
    running = set(NAMES[:NUM_SHARDS])
    for _, name, _ in SCHEDULE[:num_events]:
        running ^= {name}
    return sorted(running)


def _make_worker(folder: Path, name: str, state: DemoState) -> NodeProcess:
    index = NAMES.index(name)
    options = ["--name", name, "--data-shard", f"{index % NUM_SHARDS}/{NUM_SHARDS}"]
    options += ["--seed", str(state.seed * 1000 + index), "--bind", "127.0.0.1:0", "--threads", "1"]
    if state.data_path is not None:
        options += ["--data", str(state.data_path)]
    return NodeProcess(RunFolder(folder / name), options)


def _start_together(workers: Sequence[NodeProcess]) -> str:
    """Start the founder, then all others at once, and return the founder's ticket.

    The founder is paused meanwhile. Otherwise it would train the first rounds alone, and the others would skip them.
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


def _kill_or_start(worker: NodeProcess, ticket: str) -> None:
    if worker.pid is None:
        worker.start(ticket)
    else:
        worker.kill()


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
