"""Compare five initialization schemes by how well two separately trained models merge.

Two volunteers start from the same `nano` model and train for 16 rounds without communicating, each on half of Python's
standard library. The schemes are in `support/init_schemes.py` and the metrics in `support/divergence.py`.

One scheme and seed take about a minute on one core. Each finished run is cached in benchmarks/results/init_study.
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
from benchmarks.model.support.divergence import EVAL_ROUNDS, train_separately
from benchmarks.model.support.init_schemes import SCHEMES, initialize_with_scheme
from spikemesh.lm.data import Corpus, sample_batch
from spikemesh.lm.presets import Preset, load_preset

SEEDS = (0,)
UNITS = {
    "loss": "nats per byte, mean of both parents",
    "merged_loss": "nats per byte of the averaged model",
    "barrier": "nats per byte above the line between the parents' losses",
    "rate_shift": "relative change from the parents' spike rate, mean over populations",
    "distance": "squared van Rossum distance to the parents, per neuron and token",
    "parents_distance": "squared van Rossum distance between the parents, per neuron and token",
    "dead": "of the neurons never fire",
    "saturated": "of the neurons fire at nearly every token",
}


def measure(scheme: str, seed: int) -> dict[str, Any]:
    torch.set_num_threads(1)
    corpus = Corpus.standard_library()
    config, train_config, outer_config = _load_configs()

    def sample_sequences(index: int) -> npt.NDArray[np.int64]:
        """Return a batch of sequences. Batch 0 is the one that the model is calibrated on."""
        rows = sample_batch(
            corpus.train_text, seed=seed, step=1_000_000 + index, batch_size=16, seq_len=train_config.seq_len
        )
        return rows[:, :-1]

    return train_separately(
        initialize_with_scheme(scheme, config, sample_sequences, seed), train_config, outer_config, corpus, seed
    )


def _load_configs() -> Preset:
    return load_preset("nano", {"train.num_rounds": EVAL_ROUNDS[-1]})


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--init", nargs="+", choices=SCHEMES, default=SCHEMES)
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    arguments = report.arguments
    config, train_config, _ = _load_configs()
    inputs = {"model": config.to_dict(), "train": train_config.to_dict()}
    for scheme in arguments.init:
        runs = [
            load_or_measure(
                "init_study",
                f"{scheme}.{seed}",
                {**inputs, "seed": seed},
                partial(measure, scheme, seed),
                rerun=arguments.rerun,
            )
            for seed in arguments.seeds
        ]
        for stage in ("initial", *(f"round{rounds}" for rounds in EVAL_ROUNDS)):
            for name in runs[0][stage]:
                values = [run[stage][name] for run in runs]
                per_seed = "; ".join(f"{value:g}" for value in values)
                report.record(
                    f"{scheme}.{stage}.{name}", statistics.mean(values), UNITS[name], note=f"seeds: {per_seed}"
                )
    return report.finish()
