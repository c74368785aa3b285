"""Compare scheduling policies and update weights for volunteers of different speeds.

Four volunteers take 0.58, 0.75, 1.51 and 3.33 seconds per step. A fifth takes 0.75 seconds, but joins only one round in
ten. They run in one process on a virtual clock, with real training, compression and update weights.

The part `policies` compares the held-out loss at equal times:

    ours   every volunteer publishes as soon as it finishes a round, and chooses its own update weight
    wait   every round waits for the slowest volunteer
    drop   every round lasts twice as long as the fastest volunteer needs, and late updates are dropped

The part `sweep` trains N equal volunteers in synchronous rounds, and compares formulas for the update weight.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from benchmarks.common.report import Report
from benchmarks.swarm.swarm_emulation import Weights, apply_update
from spikemesh.models import ClassicConfig, SpikingLM, initialize, to_flat_tensors
from spikemesh.node.participation import estimate_participation
from spikemesh.outer import Layout, OuterConfig, Update
from spikemesh.run.config.presets import load_preset
from spikemesh.snn import prefers_sparse
from spikemesh.train import Corpus, TrainConfig, Trainer, held_out_loss, sample_batch

SECONDS_PER_STEP = (0.58, 0.75, 1.51, 3.33, 0.75)
PART_TIME_INDEX = 4
"""The index of the volunteer that joins only one round in `PART_TIME_PERIOD`."""
PART_TIME_PERIOD = 10
LATENCY_S = 1.0
NUM_EVALUATIONS = 8
PATIENCE = 2.0
"""The duration of a `drop` round, as a multiple of the fastest volunteer's time."""

SWARM_SIZES = (2, 4, 8, 16)
WEIGHT_FORMULAS: dict[str, Callable[[int], float]] = {
    "1/N": lambda n: 1 / n,
    "N^-0.85": lambda n: n**-0.85,
    **{f"{kappa}/sqrt(N)": lambda n, kappa=kappa: kappa / n**0.5 for kappa in (0.7, 1.0, 2.0, 4.0)},
}
SWEEP_ROUNDS = 16


@dataclass(frozen=True, kw_only=True)
class Experiment:
    """The data, configs and initial weights that all policies share, and a model for evaluation."""

    corpus: Corpus
    tensors: Mapping[str, npt.NDArray[Any]]
    initial_weights: Weights
    eval_model: SpikingLM
    train_config: TrainConfig
    outer_config: OuterConfig
    seed: int

    @classmethod
    def create(
        cls, config: ClassicConfig, train_config: TrainConfig, outer_config: OuterConfig, seed: int
    ) -> Experiment:
        corpus = Corpus.standard_library()
        sequences = sample_batch(corpus.train_text, seed=7, step=1_000_000, batch_size=16, seq_len=train_config.seq_len)
        model = initialize(config, sequences[:, :-1], seed=seed)
        return cls(
            corpus=corpus,
            tensors=to_flat_tensors(model),
            initial_weights=Layout.from_model(model).flatten(model).astype(np.float64),
            eval_model=model.to_sparse() if prefers_sparse() else model,
            train_config=train_config,
            outer_config=outer_config,
            seed=seed,
        )

    def make_trainers(self, count: int) -> list[Trainer]:
        return [
            Trainer(
                self.eval_model.config,
                self.train_config,
                self.outer_config,
                self.tensors,
                self.corpus.get_shard(i, count),
                seed=1000 * self.seed + i,
            )
            for i in range(count)
        ]

    def compute_loss(self, theta: Weights) -> float:
        """Return the held-out loss of a flat parameter vector, in nats per byte."""
        Layout.from_model(self.eval_model).unflatten_(self.eval_model, theta.astype(np.float32))
        return held_out_loss(self.eval_model, self.corpus)


Timeline = Iterator[tuple[float, Weights, int]]
"""Yields the time, the merged weights and the number of contributions after each change."""


def run_async(experiment: Experiment, duration_s: float) -> Timeline:
    """Emulate the schedule of `spikemesh.node.volunteer` until the fastest volunteer finishes."""
    train_config, theta = experiment.train_config, experiment.initial_weights.copy()
    trainers = experiment.make_trainers(len(SECONDS_PER_STEP))
    author_ids = [bytes([i]) * 32 for i in range(len(trainers))]
    step_ends = list(SECONDS_PER_STEP)  # The time at which each volunteer's next step ends.
    local_weights = [theta.copy() for _ in trainers]
    inboxes: list[list[tuple[float, int, Update]]] = [[] for _ in trainers]
    round_counts = [[0] * len(trainers) for _ in trainers]  # Entry [i][j] counts the rounds of j that i has received.
    window = [[dict(zip(author_ids, round_counts[i], strict=True))] * 2 for i in range(len(trainers))]
    num_published = 0
    while (now := min(step_ends)) <= duration_s:
        i = step_ends.index(now)
        trainer = trainers[i]
        step_start = now - SECONDS_PER_STEP[i]
        arrived = [item for item in inboxes[i] if item[0] <= step_start]
        inboxes[i] = [item for item in inboxes[i] if item[0] > step_start]
        for _, author, update in arrived:
            apply_update(local_weights[i], update)
            round_counts[i][author] += 1
        if arrived:
            trainer.rebase(local_weights[i].astype(np.float32))
        trainer.train(1, round_counts[i][i] / train_config.num_rounds)
        step_ends[i] = now + SECONDS_PER_STEP[i]
        if trainer.round_steps < train_config.inner_steps:
            continue
        counts = dict(zip(author_ids, round_counts[i], strict=True))
        update = trainer.compute_update(*estimate_participation(window[i], counts, author_ids[i], len(trainers) - 1))
        window[i] = [window[i][-1], counts]
        num_published += 1
        for j, inbox in enumerate(inboxes):
            inbox.append((now if j == i else now + LATENCY_S, i, update))
        apply_update(theta, update)
        yield now, theta, num_published
        if i == PART_TIME_INDEX:
            step_ends[i] += (PART_TIME_PERIOD - 1) * train_config.inner_steps * SECONDS_PER_STEP[i]


def run_sync(experiment: Experiment, duration_s: float, patience: float) -> Timeline:
    """Emulate synchronous rounds that wait for the slowest volunteer, up to `patience` times the fastest one."""
    train_config, theta = experiment.train_config, experiment.initial_weights.copy()
    trainers = experiment.make_trainers(len(SECONDS_PER_STEP))
    now, round_index, num_published = 0.0, 0, 0
    while True:
        present = [
            i
            for i in range(len(trainers))
            if i != PART_TIME_INDEX or round_index % PART_TIME_PERIOD == PART_TIME_PERIOD - 1
        ]
        times = {i: train_config.inner_steps * SECONDS_PER_STEP[i] for i in present}
        end = min(max(times.values()), patience * min(times.values()))
        in_time = [i for i in present if times[i] <= end]
        if now + end > duration_s:
            return
        updates = []
        for i in in_time:
            trainers[i].rebase(theta.astype(np.float32))
            trainers[i].train(train_config.inner_steps, now / duration_s)
            updates.append(trainers[i].compute_update(len(in_time)))
        for update in updates:
            apply_update(theta, update)
        now, round_index, num_published = now + end, round_index + 1, num_published + len(updates)
        yield now, theta, num_published


POLICIES: dict[str, Callable[[Experiment, float], Timeline]] = {
    "ours": run_async,
    "wait": lambda experiment, duration_s: run_sync(experiment, duration_s, float("inf")),
    "drop": lambda experiment, duration_s: run_sync(experiment, duration_s, PATIENCE),
}


def compare_policies(report: Report, experiment: Experiment) -> None:
    duration_s = experiment.train_config.num_steps * min(SECONDS_PER_STEP)
    final_losses: dict[str, float] = {}
    for name, policy in POLICIES.items():
        times = [duration_s * (k + 1) / NUM_EVALUATIONS for k in range(NUM_EVALUATIONS)]
        theta, num_published = experiment.initial_weights.copy(), 0
        for now, merged, count in policy(experiment, duration_s):
            while times and now > times[0]:
                _report_loss(report, experiment, f"{name}.{times.pop(0):.0f}s", theta, num_published)
            theta, num_published = merged.copy(), count
        for time in times:
            final_losses[name] = _report_loss(report, experiment, f"{name}.{time:.0f}s", theta, num_published)
    for name in ("wait", "drop"):
        note = f"held-out loss of {name} minus ours, at the end"
        report.at_least(
            f"gain_over.{name}", final_losses[name] - final_losses["ours"], "nats per byte", target=0.0, note=note
        )


def _report_loss(report: Report, experiment: Experiment, name: str, theta: Weights, num_published: int) -> float:
    loss = experiment.compute_loss(theta)
    report.record(name, loss, "nats per held-out byte", note=f"{num_published} contributions")
    return loss


def sweep_weights(report: Report, experiment: Experiment) -> None:
    experiment = replace(experiment, train_config=experiment.train_config.replace(num_rounds=SWEEP_ROUNDS))
    for swarm_size in SWARM_SIZES:
        losses = {}
        for name, weight in WEIGHT_FORMULAS.items():
            losses[name] = experiment.compute_loss(_train_with_weight(experiment, swarm_size, weight(swarm_size)))
            note = f"{swarm_size} volunteers, weight {weight(swarm_size):.3f}"
            report.record(f"sweep.{swarm_size}.{name}", losses[name], "nats per held-out byte", note=note)
        best = min(losses, key=losses.__getitem__)
        report.record(f"sweep.{swarm_size}.best", best, "formula", note=f"{losses[best]:.4f} nats per held-out byte")


def _train_with_weight(experiment: Experiment, swarm_size: int, weight: float) -> Weights:
    """Train in synchronous rounds in which every update has the given weight. Return the final parameters."""
    train_config, theta = experiment.train_config, experiment.initial_weights.copy()
    trainers = experiment.make_trainers(swarm_size)
    for round_index in range(train_config.num_rounds):
        updates = []
        for trainer in trainers:
            trainer.train(train_config.inner_steps, round_index / train_config.num_rounds)
            updates.append(trainer.compute_update(swarm_size))
        for update in updates:
            apply_update(theta, update, weight)
        for trainer in trainers:
            trainer.rebase(theta.astype(np.float32))
    return theta


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=("policies", "sweep"), nargs="+", default=["policies", "sweep"])
    parser.add_argument("--rounds", type=int, help="rounds of the fastest volunteer (default: from the preset)")
    parser.add_argument("--seed", type=int, default=0)
    report = Report(__file__, parser=parser)
    torch.set_num_threads(1)
    config, train_config, outer_config = load_preset("classic-nano")
    if report.arguments.rounds is not None:
        train_config = train_config.replace(num_rounds=report.arguments.rounds)
    experiment = Experiment.create(config, train_config, outer_config, report.arguments.seed)
    for part in report.arguments.only:
        {"policies": compare_policies, "sweep": sweep_weights}[part](report, experiment)
    return report.finish()
