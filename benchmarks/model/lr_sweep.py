"""Whether one learning rate is the best at every size, and what else a training config can change.

Models of the shape of `nano` with half, as many and twice as many neurons and so as many synapses each, over a grid of
learning rates; then `nano` with one setting changed at a time. Each run is kept under benchmarks/results/sweep as soon
as it is done, so the same command goes on where it was ended; `--again` computes all of it. Runs share the cores, one
each: a minute to ten for 1,500 steps.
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
from benchmarks.model.support.training import BATCH, TEXTS, Run, Spiking, train

FOLDER = "sweep"
NATS = "nats per byte"
STEP = 2**0.5
"""Between neighbouring learning rates of the grid."""
RATES = tuple(round(0.05 * STEP**power, 4) for power in (-3, -2, -1, 0, 1))
WIDTHS = {width: (("model.d_model", width), ("model.d_ff", 2 * width)) for width in (128, 256, 512)}
OTHERS: Mapping[str, Sequence[float]] = {
    "train.weight_decay": (0.0, 0.02),
    "train.beta2": (0.95, 0.999),
    "train.warmup_ratio": (0.02, 0.1),
    "train.min_lr_ratio": (0.0, 0.1),
    "train.embedding_lr_mult": (2.0, 8.0),
    "train.head_lr_mult": (0.5, 2.0),
    "model.surrogate_slope": (0.5, 2.0),
}
"""Each in the place of `nano`'s own."""
BATCHES = (4, 16)
"""Windows a step instead of 8: as many bytes in all, at a learning rate that goes with the square root."""


def compute(runs: Mapping[str, Run], report: Report, *, rerun: Rerun) -> list[dict[str, Any]]:
    """All of these, as many at a time as there are cores."""
    done = []
    method = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(len(os.sched_getaffinity(0)), mp_context=method) as pool:
        for one in pool.map(partial(_compute, rerun=rerun), *zip(*runs.items(), strict=True)):
            done.append(one)
            report.begin(f"{FOLDER}, {len(done)} of {len(runs)} runs are done")
    return done


def _compute(name: str, run: Run, *, rerun: Rerun) -> dict[str, Any]:
    return load_or_measure(FOLDER, name, run.describe(), partial(train, run), rerun=rerun)


def lowest(rates: Sequence[float], losses: Sequence[float]) -> float:
    """Where a parabola through the least loss and its neighbours is lowest, over the logarithm of the rate.

    At an end of the grid it is that end.
    """
    least = int(np.argmin(losses))
    if least in (0, len(losses) - 1):
        return rates[least]
    near = slice(least - 1, least + 2)
    square, slope, _ = np.polyfit(np.log(rates[near]), losses[near], 2)
    return math.exp(-slope / (2 * square))


def over_widths(text: str, num_steps: int, report: Report, *, rerun: Rerun) -> None:
    """The best learning rate of each width, and how far these are apart."""
    runs = {
        (width, rate): Run(model=Spiking(settings=settings, learning_rate=rate), text=text, num_steps=num_steps)
        for width, settings in reversed(WIDTHS.items())
        for rate in RATES
    }
    named = {f"{width}.{rate:g}.{text}.{num_steps}": run for (width, rate), run in runs.items()}
    losses = dict(zip(runs, (one["loss"] for one in compute(named, report, rerun=rerun)), strict=True))
    best = {}
    for width in WIDTHS:
        found = [losses[width, rate] for rate in RATES]
        best[width] = lowest(RATES, found)
        each = ", ".join(f"{loss} at {rate:g}" for rate, loss in zip(RATES, found, strict=True))
        report.record(f"{text}.width_{width}.learning_rate", best[width], "the best one", note=f"{NATS}: {each}")
    apart = max(best.values()) / min(best.values())
    report.at_most(f"{text}.learning_rates", apart, "times", target=1.5, note="the least of the three best ones")


def over_settings(text: str, num_steps: int, report: Report, *, rerun: Rerun) -> None:
    """What `nano` loses or gains by one other setting."""
    changes = {"as_it_is": ()} | {
        f"{name}={value:g}": ((name, value),) for name, values in OTHERS.items() for value in values
    }
    runs = {change: Run(model=Spiking(settings=one), text=text, num_steps=num_steps) for change, one in changes.items()}
    for size in BATCHES:
        rate = round(Spiking().learning_rate * math.sqrt(size / BATCH), 4)
        model = Spiking(settings=(("train.batch_size", size),), learning_rate=rate)
        runs[f"train.batch_size={size}"] = Run(model=model, text=text, num_steps=num_steps * BATCH // size)
    named = {f"{change}.{text}.{num_steps}": run for change, run in runs.items()}
    losses = [one["loss"] for one in compute(named, report, rerun=rerun)]
    for change, loss in zip(runs, losses, strict=True):
        report.record(f"{text}.{change}", loss - losses[0], NATS, note=f"{losses[0]} as it is")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--text", choices=TEXTS, default="prose")
    parser.add_argument("--steps", type=int, default=1500)
    parser.add_argument("--over", nargs="+", choices=["widths", "settings"], default=["widths", "settings"])
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    given = report.arguments
    for part, measure in (("widths", over_widths), ("settings", over_settings)):
        if part in given.over:
            measure(given.text, given.steps, report, rerun=given.rerun)
    return report.finish()
