"""Check that one learning rate is best at every model width, and vary the other hyperparameters.

The first part trains `nano` at half, equal and twice its width on a grid of learning rates. The second part changes one
option of `nano` at a time.

Runs execute in parallel, one per core, and 1,500 steps take one to ten minutes. Each finished run is cached in
benchmarks/results/lr_sweep, so an interrupted command resumes where it stopped.
"""

from __future__ import annotations

import argparse
import math
import multiprocessing
import os
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from typing import Any

import numpy as np

from benchmarks.common.cache import Rerun, add_rerun_option, load_or_measure
from benchmarks.common.report import Report
from benchmarks.model.support.training import BATCH_SIZE, DATASETS, Run, SpikingSpec, train

CACHE_FOLDER = "lr_sweep"
NATS = "nats per byte"
GRID_RATIO = 2**0.5
"""The ratio between neighboring learning rates of the grid."""
RATES = tuple(round(0.05 * GRID_RATIO**power, 4) for power in (-3, -2, -1, 0, 1))
WIDTHS = {width: (("model.d_model", width), ("model.d_ff", 2 * width)) for width in (128, 256, 512)}
ALTERNATIVES: Mapping[str, Sequence[float]] = {
    "train.weight_decay": (0.0, 0.02),
    "train.beta2": (0.95, 0.999),
    "train.warmup_ratio": (0.02, 0.1),
    "train.min_lr_ratio": (0.0, 0.1),
    "train.embedding_lr_mult": (2.0, 8.0),
    "train.head_lr_mult": (0.5, 2.0),
    "model.surrogate_slope": (0.5, 2.0),
}
"""The values to try for each option, in place of the default of `nano`."""
BATCH_SIZES = (4, 16)
"""Batch sizes to try instead of 8. The total data is constant, and the learning rate scales with the square root."""


def train_all(runs: Mapping[str, Run], report: Report, *, rerun: Rerun) -> list[dict[str, Any]]:
    """Train all runs that are not cached, one per core, and return all results."""
    results = []
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(len(os.sched_getaffinity(0)), mp_context=context) as pool:
        for result in pool.map(partial(_train_cached, rerun=rerun), *zip(*runs.items(), strict=True)):
            results.append(result)
            report.begin(f"{CACHE_FOLDER}, {len(results)} of {len(runs)} runs are done")
    return results


def _train_cached(name: str, run: Run, *, rerun: Rerun) -> dict[str, Any]:
    return load_or_measure(CACHE_FOLDER, name, run.describe(), partial(train, run), rerun=rerun)


def interpolate_best_rate(rates: Sequence[float], losses: Sequence[float]) -> float:
    """Estimate the best learning rate by fitting a parabola, in log space, to the lowest loss and its two neighbors.

    If the lowest loss is at an end of the grid, return that end.
    """
    best_index = int(np.argmin(losses))
    if best_index in (0, len(losses) - 1):
        return rates[best_index]
    neighbors = slice(best_index - 1, best_index + 2)
    curvature, slope, _ = np.polyfit(np.log(rates[neighbors]), losses[neighbors], 2)
    return math.exp(-slope / (2 * curvature))


def sweep_widths(dataset: str, num_steps: int, report: Report, *, rerun: Rerun) -> None:
    """Report the best learning rate for each width, and the ratio of the highest to the lowest."""
    runs = {
        (width, rate): Run(
            model=SpikingSpec(overrides=overrides, learning_rate=rate), dataset=dataset, num_steps=num_steps
        )
        for width, overrides in reversed(WIDTHS.items())
        for rate in RATES
    }
    named_runs = {f"{width}.{rate:g}.{dataset}.{num_steps}": run for (width, rate), run in runs.items()}
    losses = dict(zip(runs, (result["loss"] for result in train_all(named_runs, report, rerun=rerun)), strict=True))
    best = {}
    for width in WIDTHS:
        width_losses = [losses[width, rate] for rate in RATES]
        best[width] = interpolate_best_rate(RATES, width_losses)
        summary = ", ".join(f"{loss} at {rate:g}" for rate, loss in zip(RATES, width_losses, strict=True))
        report.record(
            f"{dataset}.width_{width}.learning_rate", best[width], "best learning rate", note=f"{NATS}: {summary}"
        )
    ratio = max(best.values()) / min(best.values())
    report.at_most(
        f"{dataset}.learning_rates", ratio, "times", target=1.5, note="highest over lowest of the three best rates"
    )


def sweep_options(dataset: str, num_steps: int, report: Report, *, rerun: Rerun) -> None:
    """Report how the loss of `nano` changes with each option."""
    changes = {"default": ()} | {
        f"{name}={value:g}": ((name, value),) for name, values in ALTERNATIVES.items() for value in values
    }
    runs = {
        change: Run(model=SpikingSpec(overrides=entry), dataset=dataset, num_steps=num_steps)
        for change, entry in changes.items()
    }
    for size in BATCH_SIZES:
        rate = round(SpikingSpec().learning_rate * math.sqrt(size / BATCH_SIZE), 4)
        model = SpikingSpec(overrides=(("train.batch_size", size),), learning_rate=rate)
        runs[f"train.batch_size={size}"] = Run(model=model, dataset=dataset, num_steps=num_steps * BATCH_SIZE // size)
    named_runs = {f"{change}.{dataset}.{num_steps}": run for change, run in runs.items()}
    losses = [entry["loss"] for entry in train_all(named_runs, report, rerun=rerun)]
    for change, loss in zip(runs, losses, strict=True):
        report.record(f"{dataset}.{change}", loss - losses[0], NATS, note=f"change from {losses[0]} with the defaults")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--dataset", choices=DATASETS, default="prose")
    parser.add_argument("--steps", type=int, default=1500)
    parser.add_argument("--over", nargs="+", choices=["widths", "options"], default=["widths", "options"])
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    arguments = report.arguments
    for part, measure in (("widths", sweep_widths), ("options", sweep_options)):
        if part in arguments.over:
            measure(arguments.dataset, arguments.steps, report, rerun=arguments.rerun)
    return report.finish()
