"""Run `spikemesh init` and real nodes of `nano` against the stand-in for the Hub.

The founder's node does not train, so all downloads after `init` are those of the workers. A worker gets the ticket, and
only such options as keep it on this machine and on one core.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.common.report import Report
from benchmarks.model.support.processes import (
    COMMAND,
    LOCAL,
    Monitor,
    count_disk_bytes,
    create_run,
    run_command,
    wait_until,
)
from benchmarks.swarm.open_data_parts.hub import LOCATION, OUTAGE_S, Failures, MadeUpDataset, serve_as_hub
from benchmarks.swarm.open_data_parts.spans import PROGRAM, Coverage, Span, read_spans
from spikemesh.errors import SpikemeshError
from spikemesh.lm.presets import load_preset
from spikemesh.notices import Code
from spikemesh.run.folder import DATA_CACHE, RunFolder
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess
from testbed.network.dataset_server import Content, DatasetServer

PRESET = "nano"
TRAIN = load_preset(PRESET).train
SPANS_PER_ROUND = TRAIN.inner_steps * TRAIN.batch_size / TRAIN.tbptt_sequences
ENDLESS_ROUNDS = 1000

MAX_FIRST_STEP_BYTES = 100e6
MAX_CACHE_BYTES = 2e9
MAX_EXTRA_MEMORY_BYTES = 100e6

MEMORY_ROUNDS = 6
"""The worker on the small dataset trains for this long, and the others for at least this long."""
STREAMED_BYTES = 300e6
STREAMING_HURRY = 1000
OUTAGE_HURRY = 300
"""These workers train on only one in this many spans, so that they use up a piece within a few rounds."""

NUM_KILLS = 3
ROUNDS_PER_START = 3


@dataclass(frozen=True)
class HubRun:
    """A run whose dataset is on `server`. The folders of its nodes are in `root`."""

    root: Path
    server: DatasetServer
    swarm: LocalSwarm

    @property
    def founder(self) -> NodeProcess:
        return self.swarm.workers[0]

    def join(self, name: str, *change: object) -> NodeProcess:
        """Start a new worker. `change` may hold the arguments of the program in `spans.py`."""
        program = (*PROGRAM, *map(str, change)) if change else COMMAND
        worker = NodeProcess(RunFolder(self.root / name), [*LOCAL], program)
        self.swarm.workers.append(worker)
        worker.start(self.founder.wait_for_ticket())
        return worker


@contextmanager
def start_run(files: Mapping[str, Content], num_rounds: int = ENDLESS_ROUNDS) -> Iterator[HubRun]:
    with tempfile.TemporaryDirectory() as root, serve_as_hub(files) as server:
        founder = NodeProcess(RunFolder(Path(root, "founder")), [*LOCAL, "--no-train"])
        create_run(founder.folder.path, PRESET, {}, "--data", LOCATION, "--tokens", num_rounds * TRAIN.round_tokens)
        with LocalSwarm([founder]) as swarm:
            founder.start(str(founder.folder.path))
            yield HubRun(Path(root), server, swarm)


def count_steps(node: NodeProcess) -> int:
    statistics = node.statistics()
    return statistics.worker.step if statistics and statistics.worker else 0


def _stop(node: NodeProcess) -> None:
    LocalSwarm([node]).stop()


def _watch(run: HubRun, worker: NodeProcess, num_downloaded_bytes: float = 0) -> tuple[int, int]:
    """Let a worker train and download, and then stop it. Return the peaks of its private memory and of its cache."""
    goal_bytes = run.server.num_sent_bytes + num_downloaded_bytes
    cache_sizes = []

    def is_done() -> bool:
        cache_sizes.append(count_disk_bytes(worker.folder.path / DATA_CACHE, None))
        return count_steps(worker) >= MEMORY_ROUNDS * TRAIN.inner_steps and run.server.num_sent_bytes >= goal_bytes

    with Monitor([worker]) as monitor:
        wait_until([worker], is_done)
    _stop(worker)
    return monitor.peak_memory[worker.name], max(cache_sizes)


def measure_footprint(report: Report, dataset: MadeUpDataset) -> None:
    with start_run(dataset.small_files) as run:
        small_memory, _ = _watch(run, run.join("worker"))
    report.record("small.memory", small_memory, "bytes", note="peak private memory, with one Parquet file of 1 MB")

    with start_run(dataset.files) as run:
        server = run.server
        report.record("dataset", sum(map(len, server.files.values())), "bytes", note=f"{len(server.files)} files")
        init_bytes = server.num_sent_bytes
        report.record("init.download", init_bytes, "bytes", note=f"{len(server.requests)} requests")

        worker = run.join("worker")
        with Monitor([worker]) as monitor:
            wait_until([worker], lambda: count_steps(worker) > 0)
        note = "until the status shows a step, so it includes some prefetching"
        first_bytes = server.num_sent_bytes - init_bytes
        report.at_most("first_step.download", first_bytes, "bytes", target=MAX_FIRST_STEP_BYTES, note=note)
        memory, cache = _watch(run, worker)
        peaks = {"start": (max(memory, monitor.peak_memory[worker.name]), cache, "an unchanged `join`")}

        memory, cache = _watch(run, run.join("hurried", "hurry", STREAMING_HURRY), STREAMED_BYTES)
        note = f"while downloading {STREAMED_BYTES / 1e6:.0f} MB, and training on 1 span in {STREAMING_HURRY}"
        peaks["streaming"] = memory, cache, note
    for name, (memory, cache, note) in peaks.items():
        report.at_most(f"{name}.cache", cache, "bytes", target=MAX_CACHE_BYTES, note=note)
        report.at_most(f"{name}.extra_memory", memory - small_memory, "bytes", target=MAX_EXTRA_MEMORY_BYTES, note=note)


def _count_repeated_rounds(earlier: Sequence[Span], later: Sequence[Span]) -> float:
    """Return how much of the `later` text had been read before, in rounds of the mean size.

    This includes the batch that a worker had read ahead when it stopped, although it never trained on that one.
    """
    coverage = Coverage()
    for span in earlier:
        coverage.add(span)
    num_repeated_bytes = coverage.num_repeated_bytes
    for span in later:
        coverage.add(span)
    round_bytes = SPANS_PER_ROUND * coverage.num_read_bytes / (len(earlier) + len(later))
    return (coverage.num_repeated_bytes - num_repeated_bytes) / round_bytes


def measure_restarts(report: Report, dataset: MadeUpDataset) -> None:
    first_rounds = (NUM_KILLS + 2) * (ROUNDS_PER_START + 1)
    with start_run(dataset.files, first_rounds) as run:
        path = run.root / "spans.jsonl"
        path.touch()
        worker = run.join("worker", "record", path)

        def has_spent(num_rounds: int) -> bool:
            statistics = worker.statistics()
            if statistics is None or statistics.worker is None:
                return False
            return statistics.worker.state == "done" and statistics.num_updates >= num_rounds

        # Each of these lists has the number of spans that had been read when the worker was killed, or had finished.
        kills = [0]
        for _ in range(NUM_KILLS):
            # Late in a round, the most is lost.
            goal = kills[-1] + (ROUNDS_PER_START + 0.7) * SPANS_PER_ROUND
            wait_until([worker], lambda goal=goal: len(read_spans(path)) >= goal)
            worker.kill()
            kills.append(len(read_spans(path)))
            worker.start(str(worker.folder.path))
        wait_until([worker], lambda: has_spent(first_rounds))
        ends = [len(read_spans(path))]

        # The budget is raised once while the worker is running, and once while it is stopped.
        for number, is_stopped in enumerate((False, True), 1):
            num_rounds = first_rounds + number * ROUNDS_PER_START
            if is_stopped:
                _stop(worker)
            run_command("admin", "steer", run.founder.folder.path, "--tokens", num_rounds * TRAIN.round_tokens)
            if is_stopped:
                worker.start(str(worker.folder.path))
            wait_until([worker], lambda num_rounds=num_rounds: has_spent(num_rounds))
            ends.append(len(read_spans(path)))
        spans = read_spans(path)

    stops = [*kills[2:], ends[0]]
    repeats = [_count_repeated_rounds(spans[:a], spans[a:b]) for a, b in zip(kills[1:], stops, strict=True)]
    note = "after SIGKILL; the worst of " + ", ".join(f"{repeat:.2f}" for repeat in repeats)
    report.at_most("killed.repeated", max(repeats), "rounds", target=1, note=note)
    repeated = _count_repeated_rounds(spans[: ends[0]], spans[ends[0] :])
    note = f"of {2 * ROUNDS_PER_START} further rounds; the budget was raised with the worker running, and then stopped"
    report.at_most("extended.repeated", repeated, "rounds", target=1, note=note)


def _is_waiting_for_data(node: NodeProcess) -> bool:
    statistics = node.statistics()
    reason = statistics and statistics.worker and statistics.worker.pause_reason
    return reason is not None and reason.code == Code.PAUSED_FOR_DATA


def _has_exited(node: NodeProcess) -> bool:
    try:
        node.check()
    except SpikemeshError:
        return True
    return False


def measure_outage(report: Report, dataset: MadeUpDataset) -> None:
    with start_run(dataset.files) as run:
        failures = Failures()
        run.server.fail = failures
        early = run.join("early", "hurry", OUTAGE_HURRY)
        wait_until([early], lambda: count_steps(early) > 0)
        failures.start_outage()
        late = run.join("late")
        workers = [early, late]

        starved = set[NodeProcess]()
        while not failures.is_outage_over:
            starved.update(filter(_is_waiting_for_data, workers))
            time.sleep(1.0)
        end_s = time.monotonic()
        steps = {worker: count_steps(worker) for worker in workers}
        statistics = late.statistics()
        num_followed = 0 if statistics is None else statistics.num_updates

        def has_gone_on(worker: NodeProcess) -> bool:
            return count_steps(worker) >= steps[worker] + TRAIN.inner_steps

        wait_until([], lambda: all(has_gone_on(worker) or _has_exited(worker) for worker in workers))
        resume_s = time.monotonic() - end_s
        note = f"a third of all requests fail, and all for {OUTAGE_S:.0f} s; one of three nodes starts during that time"
        report.at_most("exits", sum(map(_has_exited, run.swarm)), "nodes", target=0, note=note)
        report.record("starved", len(starved), "workers", note="ran out of text during the outage, and said so")
        report.record("followed", num_followed, "updates", note="that the late node received during the outage")
        note = "trained a round after the outage, while a third of all requests still failed"
        report.at_least("resumed", sum(map(has_gone_on, workers)), "workers", target=len(workers), note=note)
        report.record("resume", resume_s, "s", note="from the end of the outage until both had done so")
