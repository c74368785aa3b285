"""Rows of the swarm tables in docs/findings.md: four learners in one process, without a network.

    python benchmarks/swarm_emulation.py --mode joint async --latency 6 --preset nano --set outer.update_ema_gain=0

sync: all fold all deltas after each round. async: speeds 0.93 to 1.06, starts five steps apart, a delta arrives
`--latency` steps after it was published. lone: one learner on its quarter, nothing merged. joint: one on all text, four
times the batch; if it comes first, the swarms are held against it. joint-trend: the same, and it follows its trend as
volunteers do (decision 033). The real learner, codec and weights; sums in float64, which is close enough for a loss.
With `--odd-text` the last volunteer of a swarm reads another text than all others.
A run of `nano` takes about a minute (lone) to four on one core.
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
from benchmarks.model.support.init_schemes import KINDS, STATIONARY, start
from benchmarks.model.support.training import TEXTS
from spikemesh.codec import decode_delta
from spikemesh.models import SpikingLM, measure_spike_rates, to_flat_tensors
from spikemesh.outer import Layout, OuterConfig, Update
from spikemesh.run.config.presets import DEFAULT_PRESET, load_preset, parse_overrides
from spikemesh.train import Corpus, TrainConfig, Trainer, held_out_loss, sample_batch

MODES = ("sync", "async", "lone", "joint", "joint-trend")
NUM_VOLUNTEERS = 4
BEHIND = 1.03
"""How far a swarm's loss may be behind the joint run's."""
SHIFT = 0.1
"""How far rates may move when others' work is taken in."""
SPEEDS = (1.0, 0.93, 1.06, 0.97)
START_STEPS = 5.0
GRID_EXPONENT = -26

Weights = npt.NDArray[np.float64]


def add(theta: Weights, update: Update, weight: float | None = None) -> None:
    """Fold one update into `theta` [A], in place; with its own weight if none is given."""
    delta = decode_delta(update.delta, num_coordinates=len(theta))
    theta[delta.indices] += (update.weight / 4096 if weight is None else weight) * delta.dequantize(GRID_EXPONENT)


def run_sync(learners: list[Trainer], train_config: TrainConfig, theta: Weights) -> Weights:
    for number in range(train_config.num_rounds):
        updates = []
        for learner in learners:
            learner.train(train_config.inner_steps, number / train_config.num_rounds)
            updates.append(learner.compute_update(len(learners)))
        for update in updates:
            add(theta, update)
        for learner in learners:
            learner.rebase(theta.astype(np.float32))
    return theta


class Rates:
    """How much merges change the rates of one volunteer's populations, on the same `tokens` [B, L]."""

    def __init__(self, tokens: npt.NDArray[np.int64]) -> None:
        self.shifts: list[float] = []
        """Of each merge, up or down, in the population where it is largest."""
        self._stepped: list[float] = []
        """The same of each step of training."""
        self._tokens = torch.from_numpy(tokens)
        self._rates: dict[str, float] = {}

    def trained(self, model: SpikingLM) -> None:
        self._stepped.append(self._shift(model))

    def merged(self, model: SpikingLM) -> None:
        self.shifts.append(self._shift(model))

    def _shift(self, model: SpikingLM) -> float:
        before, self._rates = self._rates, measure_spike_rates(model, self._tokens)
        return max((abs(self._rates[name] / rate - 1) for name, rate in before.items()), default=0.0)

    def tell(self, name: str, report: Report) -> None:
        beyond, unit = [number for number, shift in enumerate(self.shifts, 1) if shift > SHIFT], "of the rate"
        note = f"before a merge, in the population that shifts most; mean of {len(self.shifts)} merges"
        report.at_most(name, float(np.mean(self.shifts)), unit, target=SHIFT, note=note)
        report.at_most(f"{name}.most", max(self.shifts), unit, target=SHIFT, note=f"merges beyond it: {beyond}")
        note = f"{sum(shift > SHIFT for shift in self._stepped)} of {len(self._stepped)} steps are beyond {SHIFT}"
        report.record(f"{name}.most_by_a_step", max(self._stepped), unit, note=f"without any merge; {note}")


def run_async(
    learners: list[Trainer], train_config: TrainConfig, theta: Weights, latency_steps: float, rates: Rates
) -> Weights:
    """Time counts in steps of a volunteer of speed 1; whoever is due next takes a step."""
    due = [START_STEPS * i for i in range(len(learners))]
    arriving: list[list[tuple[float, Update]]] = [[] for _ in learners]
    seen = [theta.copy() for _ in learners]
    while any(learner.step < train_config.num_steps for learner in learners):
        i = min((i for i, t in enumerate(learners) if t.step < train_config.num_steps), key=due.__getitem__)
        learner, now = learners[i], due[i]
        here = [update for at, update in arriving[i] if at <= now]
        arriving[i] = [(at, update) for at, update in arriving[i] if at > now]
        for update in here:
            add(seen[i], update)
        if here:
            learner.rebase(seen[i].astype(np.float32))
            if i == 0:
                rates.merged(learner.model)
        learner.train(1, learner.step / train_config.num_steps)
        if i == 0:
            rates.trained(learner.model)
        due[i] += 1 / SPEEDS[i]
        if learner.step % train_config.inner_steps == 0:
            update = learner.compute_update(len(learners))
            add(theta, update)
            for j, inbox in enumerate(arriving):
                inbox.append((now if j == i else now + latency_steps, update))
    return theta


def run_alone(learner: Trainer, train_config: TrainConfig) -> Weights:
    learner.train(train_config.num_steps, 0.0)
    return learner.outer_optimizer.layout.flatten(learner.model).astype(np.float64)


def run_with_trend(learner: Trainer, train_config: TrainConfig, theta: Weights) -> Weights:
    """One who takes the steps of a volunteer among others, and whose deltas count whole."""
    for number in range(train_config.num_rounds):
        learner.train(train_config.inner_steps, number / train_config.num_rounds)
        add(theta, learner.compute_update(NUM_VOLUNTEERS), 1.0)
        learner.rebase(theta.astype(np.float32))
    return theta


def run(
    mode: str,
    corpora: list[Corpus],
    model: SpikingLM,
    train_config: TrainConfig,
    outer_config: OuterConfig,
    seed: int,
    latency_steps: float,
    rates: Rates,
) -> Weights:
    """The weights [A] at the end. Each volunteer has a share of its corpus; who trains alone has the first."""
    corpus = corpora[0]
    tensors: dict[str, Any] = to_flat_tensors(model)

    def learner(text: Any, number: int, train_config: TrainConfig, outer_config: OuterConfig = outer_config) -> Trainer:
        return Trainer(model.config, train_config, outer_config, tensors, text, seed=1000 * seed + number)

    theta = tensors["theta0"].astype(np.float64)
    wide = train_config.replace(batch_size=train_config.batch_size * NUM_VOLUNTEERS)
    uncompressed = outer_config.replace(topk_fraction=1.0, exclusive_rows=False)
    if mode == "joint-trend":
        return run_with_trend(learner(corpus.train_text, 0, wide, uncompressed), wide, theta)
    if mode == "joint":
        return run_alone(learner(corpus.train_text, 0, wide.replace(swarm_beta1=0.0), uncompressed), wide)
    if mode == "lone":
        return run_alone(
            learner(corpus.get_shard(0, NUM_VOLUNTEERS), 0, train_config.replace(swarm_beta1=0.0)), train_config
        )
    learners = [learner(own.get_shard(i, NUM_VOLUNTEERS), i, train_config) for i, own in enumerate(corpora)]
    if mode == "sync":
        return run_sync(learners, train_config, theta)
    return run_async(learners, train_config, theta, latency_steps, rates)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mode", nargs="+", choices=MODES, default=["async"])
    parser.add_argument("--latency", type=float, default=2.0, help="in steps")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--preset", default=DEFAULT_PRESET)
    parser.add_argument("--start", choices=KINDS, default=STATIONARY, help="as in init_study.py")
    parser.add_argument("--odd-text", choices=TEXTS, help="of the last volunteer, where others have code")
    parser.add_argument("--set", nargs="*", default=[], metavar="NAME=VALUE", help="as those of `spikemesh init`")
    report = Report(__file__, parser=parser)
    arguments = report.arguments
    torch.set_num_threads(1)
    config, train_config, outer_config = load_preset(arguments.preset, parse_overrides(arguments.set))
    corpus, losses = Corpus.load(), dict[str, float]()
    odd = Corpus.load(TEXTS[arguments.odd_text]) if arguments.odd_text else corpus
    corpora = [*[corpus] * (NUM_VOLUNTEERS - 1), odd]

    def windows(number: int) -> npt.NDArray[np.int64]:
        rows = sample_batch(
            corpus.train_text, seed=7, step=1_000_000 + number, batch_size=16, seq_len=train_config.seq_len
        )
        return rows[:, :-1]

    for mode in arguments.mode:
        start_s = time.process_time()
        model = start(arguments.start, config, windows, arguments.seed)
        rates = Rates(windows(0)[:4])
        theta = run(mode, corpora, model, train_config, outer_config, arguments.seed, arguments.latency, rates)
        Layout.from_model(model).unflatten_(model, theta.astype(np.float32))
        losses[mode], name = held_out_loss(model, corpus), f"{arguments.preset}.{mode}.seed{arguments.seed}"
        report.record(f"{name}.loss", losses[mode], "nats per byte", note="held-out files")
        if arguments.odd_text:
            report.record(f"{name}.odd_loss", held_out_loss(model, odd), "nats per byte", note=arguments.odd_text)
        if mode in {"sync", "async"} and "joint" in losses:
            behind = losses[mode] / losses["joint"]
            report.at_most(f"{name}.behind", behind, "times", target=BEHIND, note="the loss of the joint run")
        if mode in {"sync", "async"} and "joint-trend" in losses:
            behind = losses[mode] / losses["joint-trend"]
            report.record(f"{name}.behind_trend", behind, "times", note="the loss of the joint run with the trend")
        if rates.shifts:
            rates.tell(f"{name}.rates", report)
        report.record(f"{name}.num_coordinates", len(theta), "alive coordinates", note="")
        report.record(f"{name}.cpu_seconds", time.process_time() - start_s, "s", note="one core")
    return report.finish(".".join(filter(None, [Path(arguments.preset).stem, arguments.odd_text, *arguments.set])))
