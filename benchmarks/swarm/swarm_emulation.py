"""Emulate four volunteers in one process, and measure their loss and how merges shift their firing rates.

Use it to try a variant of the swarm quickly. For example:

    python -m benchmarks swarm_emulation --mode centralized swarm --latency 6 --set outer.topk_fraction=0.1

The modes are:

    swarm          Volunteers run at speeds from 0.93 to 1.06 and start a quarter of a round apart. An update arrives
                   --latency steps after it is published.
    single-worker  One worker trains with plain AdamW.
    centralized    The same with four times the batch size. List it first to compare the swarm with it.

A run of `nano` takes one to seven minutes on one core.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch

from benchmarks.common.report import Report
from benchmarks.model.support.init_schemes import SCHEMES, STATIONARY, initialize_with_scheme
from benchmarks.swarm.support.emulation import Floats, Task, Volunteer, run_centralized, run_swarm, stagger
from spikemesh.models import SpikingLM, measure_spike_rates
from spikemesh.run.config.presets import DEFAULT_PRESET, load_preset, parse_overrides
from spikemesh.train import Corpus, sample_batch

MODES = ("swarm", "single-worker", "centralized")
NUM_VOLUNTEERS = 4
MAX_LOSS_RATIO = 1.03
"""The maximum ratio of a swarm's loss to the centralized baseline's."""
MAX_RATE_SHIFT = 0.1
"""The maximum relative change of a spike rate when a volunteer applies the updates of others."""


class RateTracker:
    """Tracks how merges and training steps change one model's spike rates on a fixed batch of tokens."""

    def __init__(self, model: SpikingLM, tokens: npt.NDArray[np.int64]) -> None:
        self._model, self._tokens = model, torch.from_numpy(tokens)
        self._rates: dict[str, float] = {}
        self._shifts: dict[str, list[float]] = {"merge": [], "step": []}
        """The largest relative change of any population's rate, for each merge and each step."""

    def record(self, volunteer: Volunteer, cause: str) -> None:
        if volunteer.worker.outer_optimizer.model is self._model:
            before, self._rates = self._rates, measure_spike_rates(self._model, self._tokens)
            shifts = (abs(self._rates[name] / rate - 1) for name, rate in before.items())
            self._shifts[cause].append(max(shifts, default=0.0))

    def report_shifts(self, name: str, report: Report) -> None:
        merges, steps, unit = self._shifts["merge"], self._shifts["step"], "relative change"
        note = f"spike rate of the most affected population; mean of {len(merges)} merges"
        report.at_most(name, float(np.mean(merges)), unit, target=MAX_RATE_SHIFT, note=note)
        outliers = [number for number, shift in enumerate(merges, 1) if shift > MAX_RATE_SHIFT]
        note = f"merges above the target: {outliers}"
        report.at_most(f"{name}.max", max(merges), unit, target=MAX_RATE_SHIFT, note=note)
        note = f"{sum(shift > MAX_RATE_SHIFT for shift in steps)} of {len(steps)} steps exceed {MAX_RATE_SHIFT}"
        report.record(f"{name}.max_per_step", max(steps), unit, note=f"without any merge; {note}")


def train_swarm(task: Task, latency_steps: float, tokens: npt.NDArray[np.int64]) -> tuple[Floats, RateTracker]:
    """Return the merged weights, and the shifts of the first volunteer's spike rates on `tokens`."""
    workers = task.make_workers(NUM_VOLUNTEERS)
    rates = RateTracker(workers[0].outer_optimizer.model, tokens)
    *_, last = run_swarm(
        stagger(workers, task.train_config.inner_steps), task.train_config, latency_steps, rates.record
    )
    return last.theta, rates


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mode", nargs="+", choices=MODES, default=["swarm"])
    parser.add_argument("--latency", type=float, default=2.0, help="delay of an update, in steps")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--preset", default=DEFAULT_PRESET)
    parser.add_argument("--init", choices=SCHEMES, default=STATIONARY, help="initialization scheme (see init_study)")
    parser.add_argument("--set", nargs="*", default=[], metavar="NAME=VALUE", help="overrides, as in `spikemesh init`")
    report = Report(__file__, parser=parser)
    arguments = report.arguments
    torch.set_num_threads(1)
    config, train_config, outer_config = load_preset(arguments.preset, parse_overrides(arguments.set))
    corpus, losses = Corpus.load(), dict[str, float]()

    def sample_sequences(number: int) -> npt.NDArray[np.int64]:
        rows = sample_batch(
            corpus.train_text, seed=7, step=1_000_000 + number, batch_size=16, seq_len=train_config.seq_len
        )
        return rows[:, :-1]

    for mode in arguments.mode:
        start_s, name = time.process_time(), f"{arguments.preset}.{mode}.seed{arguments.seed}"
        model = initialize_with_scheme(arguments.init, config, sample_sequences, arguments.seed)
        task = Task(model, corpus, train_config, outer_config, arguments.seed)
        if mode == "swarm":
            theta, rates = train_swarm(task, arguments.latency, sample_sequences(0)[:4])
            rates.report_shifts(f"{name}.rate_shift", report)
        else:
            theta = run_centralized(task, NUM_VOLUNTEERS if mode == "centralized" else 1)
        losses[mode] = task.compute_loss(theta)
        report.record(f"{name}.loss", losses[mode], "nats per byte", note="held-out files")
        if mode == "swarm" and "centralized" in losses:
            ratio, note = losses[mode] / losses["centralized"], "relative to the centralized baseline"
            report.at_most(f"{name}.loss_ratio", ratio, "times", target=MAX_LOSS_RATIO, note=note)
        report.record(f"{name}.num_parameters", len(theta), "trainable parameters", note="")
        report.record(f"{name}.cpu_seconds", time.process_time() - start_s, "s", note="one core")
    return report.finish(".".join([Path(arguments.preset).stem, *arguments.set]))
