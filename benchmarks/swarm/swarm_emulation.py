"""Emulate four volunteers in one process, and compare their loss with single-node baselines.

This benchmark produces the swarm results in docs/findings.md. For example:

    python -m benchmarks swarm_emulation --mode centralized async --latency 6 --set outer.update_ema_gain=0

The modes are:

    sync             Every volunteer applies all updates after each round.
    async            Volunteers run at speeds from 0.93 to 1.06 and start five steps apart. An update arrives --latency
                     steps after it is published.
    single-worker    One volunteer trains on its quarter of the data, and nothing is merged.
    centralized      One trainer reads all data with four times the batch size. List it first to compare swarms with it.
    centralized-ema  The centralized baseline, with the update EMA that volunteers use (decision 033).

The trainer, codec and update weights are the real ones. Updates are summed in float64, which is accurate enough for
comparing losses. A run of `nano` takes one to four minutes on one core.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from benchmarks.common.report import Report
from benchmarks.model.support.init_schemes import SCHEMES, STATIONARY, initialize_with_scheme
from benchmarks.model.support.training import DATASETS
from spikemesh.codec import decode_delta
from spikemesh.models import SpikingLM, measure_spike_rates, to_flat_tensors
from spikemesh.outer import Layout, OuterConfig, Update
from spikemesh.run.config.presets import DEFAULT_PRESET, load_preset, parse_overrides
from spikemesh.train import Corpus, TrainConfig, Trainer, held_out_loss, sample_batch

MODES = ("sync", "async", "single-worker", "centralized", "centralized-ema")
NUM_VOLUNTEERS = 4
MAX_LOSS_RATIO = 1.03
"""The maximum ratio of a swarm's loss to the centralized baseline's."""
MAX_RATE_SHIFT = 0.1
"""The maximum relative change of a spike rate when a volunteer applies the updates of others."""
SPEEDS = (1.0, 0.93, 1.06, 0.97)
START_OFFSET_STEPS = 5.0
FIXED_POINT_EXPONENT = -26

Weights = npt.NDArray[np.float64]


def apply_update(theta: Weights, update: Update, weight: float | None = None) -> None:
    """Add an update to the flat parameters `theta` in place. `weight` overrides the update's own weight."""
    delta = decode_delta(update.delta, num_coordinates=len(theta))
    theta[delta.indices] += (update.weight / 4096 if weight is None else weight) * delta.dequantize(
        FIXED_POINT_EXPONENT
    )


def run_sync(trainers: list[Trainer], train_config: TrainConfig, theta: Weights) -> Weights:
    for round_index in range(train_config.num_rounds):
        updates = []
        for trainer in trainers:
            trainer.train(train_config.inner_steps, round_index / train_config.num_rounds)
            updates.append(trainer.compute_update(len(trainers)))
        for update in updates:
            apply_update(theta, update)
        for trainer in trainers:
            trainer.rebase(theta.astype(np.float32))
    return theta


class RateTracker:
    """Tracks how merges and training steps change one volunteer's spike rates on a fixed batch of tokens."""

    def __init__(self, tokens: npt.NDArray[np.int64]) -> None:
        self.merge_shifts: list[float] = []
        """The largest relative change of any population's rate, for each merge."""
        self._step_shifts: list[float] = []
        """The largest relative change of any population's rate, for each training step."""
        self._tokens = torch.from_numpy(tokens)
        self._rates: dict[str, float] = {}

    def record_step(self, model: SpikingLM) -> None:
        self._step_shifts.append(self._measure_shift(model))

    def record_merge(self, model: SpikingLM) -> None:
        self.merge_shifts.append(self._measure_shift(model))

    def _measure_shift(self, model: SpikingLM) -> float:
        before, self._rates = self._rates, measure_spike_rates(model, self._tokens)
        return max((abs(self._rates[name] / rate - 1) for name, rate in before.items()), default=0.0)

    def report_shifts(self, name: str, report: Report) -> None:
        outliers, unit = (
            [number for number, shift in enumerate(self.merge_shifts, 1) if shift > MAX_RATE_SHIFT],
            "relative change",
        )
        note = f"spike rate of the most affected population; mean of {len(self.merge_shifts)} merges"
        report.at_most(name, float(np.mean(self.merge_shifts)), unit, target=MAX_RATE_SHIFT, note=note)
        report.at_most(
            f"{name}.max",
            max(self.merge_shifts),
            unit,
            target=MAX_RATE_SHIFT,
            note=f"merges above the target: {outliers}",
        )
        num_outliers = sum(shift > MAX_RATE_SHIFT for shift in self._step_shifts)
        note = f"{num_outliers} of {len(self._step_shifts)} steps exceed {MAX_RATE_SHIFT}"
        report.record(f"{name}.max_per_step", max(self._step_shifts), unit, note=f"without any merge; {note}")


def run_async(
    trainers: list[Trainer], train_config: TrainConfig, theta: Weights, latency_steps: float, rates: RateTracker
) -> Weights:
    """Train asynchronously. Time is measured in steps of a volunteer with speed 1."""
    next_step_at = [START_OFFSET_STEPS * i for i in range(len(trainers))]
    inboxes: list[list[tuple[float, Update]]] = [[] for _ in trainers]
    local_weights = [theta.copy() for _ in trainers]
    while any(trainer.step < train_config.num_steps for trainer in trainers):
        i = min((i for i, t in enumerate(trainers) if t.step < train_config.num_steps), key=next_step_at.__getitem__)
        trainer, now = trainers[i], next_step_at[i]
        arrived = [update for arrival, update in inboxes[i] if arrival <= now]
        inboxes[i] = [(arrival, update) for arrival, update in inboxes[i] if arrival > now]
        for update in arrived:
            apply_update(local_weights[i], update)
        if arrived:
            trainer.rebase(local_weights[i].astype(np.float32))
            if i == 0:
                rates.record_merge(trainer.model)
        trainer.train(1, trainer.step / train_config.num_steps)
        if i == 0:
            rates.record_step(trainer.model)
        next_step_at[i] += 1 / SPEEDS[i]
        if trainer.step % train_config.inner_steps == 0:
            update = trainer.compute_update(len(trainers))
            apply_update(theta, update)
            for j, inbox in enumerate(inboxes):
                inbox.append((now if j == i else now + latency_steps, update))
    return theta


def run_alone(trainer: Trainer, train_config: TrainConfig) -> Weights:
    trainer.train(train_config.num_steps, 0.0)
    return trainer.outer_optimizer.layout.flatten(trainer.model).astype(np.float64)


def run_with_ema(trainer: Trainer, train_config: TrainConfig, theta: Weights) -> Weights:
    """Train one worker with the outer optimizer of a swarm member, and apply its updates with weight 1."""
    for round_index in range(train_config.num_rounds):
        trainer.train(train_config.inner_steps, round_index / train_config.num_rounds)
        apply_update(theta, trainer.compute_update(NUM_VOLUNTEERS), 1.0)
        trainer.rebase(theta.astype(np.float32))
    return theta


def run_mode(
    mode: str,
    corpora: list[Corpus],
    model: SpikingLM,
    train_config: TrainConfig,
    outer_config: OuterConfig,
    seed: int,
    latency_steps: float,
    rates: RateTracker,
) -> Weights:
    """Train in one mode and return the final flat parameters. Volunteer i reads shard i of `corpora[i]`."""
    corpus = corpora[0]
    tensors: dict[str, Any] = to_flat_tensors(model)

    def make_trainer(
        text: Any, number: int, train_config: TrainConfig, outer_config: OuterConfig = outer_config
    ) -> Trainer:
        return Trainer(model.config, train_config, outer_config, tensors, text, seed=1000 * seed + number)

    theta = tensors["theta0"].astype(np.float64)
    large_batch = train_config.replace(batch_size=train_config.batch_size * NUM_VOLUNTEERS)
    uncompressed = outer_config.replace(topk_fraction=1.0, exclusive_rows=False)
    if mode == "centralized-ema":
        return run_with_ema(make_trainer(corpus.train_text, 0, large_batch, uncompressed), large_batch, theta)
    if mode == "centralized":
        return run_alone(
            make_trainer(corpus.train_text, 0, large_batch.replace(swarm_beta1=0.0), uncompressed), large_batch
        )
    if mode == "single-worker":
        return run_alone(
            make_trainer(corpus.get_shard(0, NUM_VOLUNTEERS), 0, train_config.replace(swarm_beta1=0.0)), train_config
        )
    trainers = [
        make_trainer(own_corpus.get_shard(i, NUM_VOLUNTEERS), i, train_config) for i, own_corpus in enumerate(corpora)
    ]
    if mode == "sync":
        return run_sync(trainers, train_config, theta)
    return run_async(trainers, train_config, theta, latency_steps, rates)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mode", nargs="+", choices=MODES, default=["async"])
    parser.add_argument("--latency", type=float, default=2.0, help="delay of an update, in steps")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--preset", default=DEFAULT_PRESET)
    parser.add_argument("--init", choices=SCHEMES, default=STATIONARY, help="initialization scheme (see init_study)")
    parser.add_argument("--odd-dataset", choices=DATASETS, help="give the last volunteer this dataset instead of code")
    parser.add_argument("--set", nargs="*", default=[], metavar="NAME=VALUE", help="overrides, as in `spikemesh init`")
    report = Report(__file__, parser=parser)
    arguments = report.arguments
    torch.set_num_threads(1)
    config, train_config, outer_config = load_preset(arguments.preset, parse_overrides(arguments.set))
    corpus, losses = Corpus.load(), dict[str, float]()
    odd_corpus = Corpus.load(DATASETS[arguments.odd_dataset]) if arguments.odd_dataset else corpus
    corpora = [*[corpus] * (NUM_VOLUNTEERS - 1), odd_corpus]

    def sample_sequences(number: int) -> npt.NDArray[np.int64]:
        rows = sample_batch(
            corpus.train_text, seed=7, step=1_000_000 + number, batch_size=16, seq_len=train_config.seq_len
        )
        return rows[:, :-1]

    for mode in arguments.mode:
        start_s = time.process_time()
        model = initialize_with_scheme(arguments.init, config, sample_sequences, arguments.seed)
        rates = RateTracker(sample_sequences(0)[:4])
        theta = run_mode(mode, corpora, model, train_config, outer_config, arguments.seed, arguments.latency, rates)
        Layout.from_model(model).unflatten_(model, theta.astype(np.float32))
        losses[mode], name = held_out_loss(model, corpus), f"{arguments.preset}.{mode}.seed{arguments.seed}"
        report.record(f"{name}.loss", losses[mode], "nats per byte", note="held-out files")
        if arguments.odd_dataset:
            report.record(
                f"{name}.odd_loss", held_out_loss(model, odd_corpus), "nats per byte", note=arguments.odd_dataset
            )
        if mode in {"sync", "async"} and "centralized" in losses:
            ratio = losses[mode] / losses["centralized"]
            report.at_most(
                f"{name}.loss_ratio", ratio, "times", target=MAX_LOSS_RATIO, note="relative to the centralized baseline"
            )
        if mode in {"sync", "async"} and "centralized-ema" in losses:
            ratio = losses[mode] / losses["centralized-ema"]
            report.record(
                f"{name}.loss_ratio_ema",
                ratio,
                "times",
                note="relative to the centralized baseline with the update EMA",
            )
        if rates.merge_shifts:
            rates.report_shifts(f"{name}.rate_shift", report)
        report.record(f"{name}.num_parameters", len(theta), "trainable parameters", note="")
        report.record(f"{name}.cpu_seconds", time.process_time() - start_s, "s", note="one core")
    return report.finish(".".join(filter(None, [Path(arguments.preset).stem, arguments.odd_dataset, *arguments.set])))
