"""What a start is worth to volunteers who train apart: five ways to begin, and the model half way between two of them.

`nano`, two volunteers with half of the standard library each, 16 rounds without a word between them. The ways are those
of `starting/starts.py`; what they are measured by stands in `starting/apart.py`. A way and a seed take about three
minutes on one core. Each is kept under benchmarks/results/init_study as soon as it is done, and only what is missing is
computed; `--again` computes it all.
"""

from __future__ import annotations

import argparse
import statistics
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from benchmarks.common.cache import add_rerun_option, load_or_measure
from benchmarks.common.report import Report
from benchmarks.model.support.divergence import APART, grow_apart
from benchmarks.model.support.init_schemes import KINDS, start
from benchmarks.model.support.training import when_alone
from spikemesh.run.config.presets import load_preset
from spikemesh.train import Corpus, sample_batch

SEEDS = (0, 1)
UNITS = {
    "loss": "nats per byte, mean of both",
    "merged_loss": "nats per byte, half way between them",
    "barrier": "nats per byte above the line between both",
    "rate_shift": "of the rate of both, mean of populations",
    "distance": "squared van Rossum distance from both, per neuron and token",
    "parents_distance": "the same between both",
    "dead": "of the neurons never fire",
    "saturated": "of the neurons fire at nearly every token",
}


def measure(kind: str, seed: int) -> dict[str, Any]:
    torch.set_num_threads(1)
    corpus = Corpus.standard_library()
    config, train_config, outer_config = _nano()

    def windows(number: int) -> npt.NDArray[np.int64]:
        """What a run's start is calibrated on, and more like it."""
        rows = sample_batch(corpus.train_text, seed=seed, step=1_000_000 + number, batch_size=16, seq_len=train_config.seq_len)
        return rows[:, :-1]

    return grow_apart(start(kind, config, windows, seed), train_config, outer_config, corpus, seed)


def _nano() -> Any:
    config, train_config, outer_config = load_preset("nano")
    return config, train_config.replace(num_rounds=APART[-1]), outer_config


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--start", nargs="+", choices=KINDS, default=KINDS)
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    given = report.arguments
    config, train_config, _ = _nano()
    setting = {"model": config.to_dict(), "train": when_alone(train_config)}
    for kind in given.start:
        runs = [
            load_or_measure(
                "init_study",
                f"{kind}.{seed}",
                {**setting, "seed": seed},
                partial(measure, kind, seed),
                rerun=given.rerun,
            )
            for seed in given.seeds
        ]
        for moment in ("start", *(f"apart{rounds}" for rounds in APART)):
            for name in runs[0][moment]:
                values = [run[moment][name] for run in runs]
                said = "; ".join(f"{value:g}" for value in values)
                report.record(f"{kind}.{moment}.{name}", statistics.mean(values), UNITS[name], note=f"seeds: {said}")
    return report.finish()
