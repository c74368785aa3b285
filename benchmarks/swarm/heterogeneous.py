"""Compare scheduling policies for volunteers of different speeds.

Four volunteers take 0.58, 0.75, 1.51 and 3.33 seconds per step. A fifth takes 0.75 seconds, but joins only one round in
ten. They run in one process on a virtual clock, with real training, compression and update weights. The benchmark
compares the held-out loss of three policies at equal times:

    ours   every volunteer publishes as soon as it finishes a round, and chooses its own update weight
    wait   every round waits for the slowest volunteer
    drop   every round lasts twice as long as the fastest volunteer needs, and late updates are dropped
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Iterator
from functools import partial

import torch

from benchmarks.common.report import Report
from benchmarks.swarm.support.emulation import Snapshot, Task, Volunteer, WeightedDelta, run_swarm
from spikemesh.models import initialize
from spikemesh.outer import Layout
from spikemesh.run.config.presets import load_preset
from spikemesh.train import Corpus, sample_batch

SECONDS_PER_STEP = (0.58, 0.75, 1.51, 3.33, 0.75)
PART_TIME_INDEX = 4
"""The index of the volunteer that joins only one round in `PART_TIME_PERIOD`."""
PART_TIME_PERIOD = 10
LATENCY_S = 1.0
NUM_EVALUATIONS = 4
PATIENCE = 2.0
"""The duration of a `drop` round, as a multiple of the fastest volunteer's time."""


def run_async(task: Task, duration_s: float) -> Iterator[Snapshot]:
    """Emulate the schedule of `spikemesh.node.volunteer`."""
    workers = task.make_workers(len(SECONDS_PER_STEP))
    volunteers = [Volunteer(worker, step_s) for worker, step_s in zip(workers, SECONDS_PER_STEP, strict=True)]
    part_time = volunteers[PART_TIME_INDEX]
    part_time.break_duration = (PART_TIME_PERIOD - 1) * task.train_config.inner_steps * part_time.step_duration
    return run_swarm(volunteers, task.train_config, LATENCY_S)


def run_sync(task: Task, duration_s: float, patience: float) -> Iterator[Snapshot]:
    """Emulate synchronous rounds that wait for the slowest volunteer, up to `patience` times the fastest one."""
    workers, inner_steps = task.make_workers(len(SECONDS_PER_STEP)), task.train_config.inner_steps
    theta, now, sent_bytes = workers[0].outer_optimizer.base.copy(), 0.0, 0
    for number in range(1, task.train_config.num_rounds + 1):
        present = [i for i in range(len(workers)) if i != PART_TIME_INDEX or number % PART_TIME_PERIOD == 0]
        times = {i: inner_steps * SECONDS_PER_STEP[i] for i in present}
        round_s = min(max(times.values()), patience * min(times.values()))
        in_time = [workers[i] for i in present if times[i] <= round_s]
        for worker in in_time:
            worker.outer_optimizer.rebase(theta)
            worker.train(inner_steps, now / duration_s)
        for worker in in_time:
            update = worker.compute_update(len(in_time))
            WeightedDelta.decode(update, len(theta)).add_to(theta)
            sent_bytes += len(update.delta)
        now += round_s
        yield Snapshot(now, theta, sent_bytes)


POLICIES: dict[str, Callable[[Task, float], Iterator[Snapshot]]] = {
    "ours": run_async,
    "wait": partial(run_sync, patience=math.inf),
    "drop": partial(run_sync, patience=PATIENCE),
}


def create_task(num_rounds: int | None, seed: int) -> Task:
    config, train_config, outer_config = load_preset("classic-nano")
    corpus = Corpus.standard_library()
    sequences = sample_batch(corpus.train_text, seed=7, step=1_000_000, batch_size=16, seq_len=train_config.seq_len)
    train_config = train_config.replace(num_rounds=num_rounds or train_config.num_rounds)
    return Task(initialize(config, sequences[:, :-1], seed=seed), corpus, train_config, outer_config, seed)


def measure_policy(report: Report, name: str, task: Task) -> float:
    """Report the loss at equal intervals until the fastest volunteer finishes, and return the last one."""
    duration_s = task.train_config.num_steps * min(SECONDS_PER_STEP)
    theta, snapshots = Layout.from_model(task.model).flatten(task.model), POLICIES[name](task, duration_s)
    snapshot = next(snapshots)
    for index in range(1, NUM_EVALUATIONS + 1):
        time_s = duration_s * index / NUM_EVALUATIONS
        while snapshot is not None and snapshot.time <= time_s + 1e-6:
            theta = snapshot.theta.copy()
            snapshot = next(snapshots, None)
        loss = task.compute_loss(theta)
        report.record(f"{name}.{time_s:.0f}s", loss, "nats per held-out byte", note="")
    return loss


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, help="rounds of the fastest volunteer (default: from the preset)")
    parser.add_argument("--seed", type=int, default=0)
    report = Report(__file__, parser=parser)
    torch.set_num_threads(1)
    rounds, seed = report.arguments.rounds, report.arguments.seed
    losses = {name: measure_policy(report, name, create_task(rounds, seed)) for name in POLICIES}
    for name in ("wait", "drop"):
        note = f"held-out loss of {name} minus ours, at the end"
        report.at_least(f"gain_over.{name}", losses[name] - losses["ours"], "nats per byte", target=0.0, note=note)
    return report.finish()
