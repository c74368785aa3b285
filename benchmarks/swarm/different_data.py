"""Measure what it costs if the workers have different data, or different speeds.

The parts are:

    digits      three `attach` workers with different classes, against synchronous federated averaging (5 minutes)
    label_skew  the same on two tasks to which no rule was fitted, with one worker three times slower (12 minutes)

Finished runs are cached in benchmarks/results/different_data.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from benchmarks.common.cache import add_rerun_option, load_or_measure
from benchmarks.common.report import Report, run_parts
from benchmarks.swarm.support import label_skew

CACHE = "different_data"
SEEDS = (0, 1, 2)
DIGITS_WORKERS = 3
DIGITS_SLOWDOWN = 5
LABEL_SKEW_SLOWDOWN = 3


def record_federated(report: Report, name: str, task: label_skew.Task, num_workers: int) -> None:
    """Report the mean accuracy of federated averaging, with the better of its two weightings."""
    report.begin(name)
    run = partial(label_skew.run_federated_averaging, task, num_workers)
    equal = statistics.mean(run(seed, weigh_by_size=False) for seed in SEEDS)
    by_size = statistics.mean(run(seed, weigh_by_size=True) for seed in SEEDS)
    best = max(equal, by_size)
    note = f"synchronous and uncompressed; {equal:.3f} with equal weights, {by_size:.3f} with weights by size"
    report.record(name, best, "accuracy", note=note)


def record_attached(report: Report, name: str, task: label_skew.Task, num_workers: int, *, slowdown: int) -> None:
    """Report the mean accuracy of `attach`."""

    def measure(seed: int) -> dict[str, Any]:
        return {"accuracy": label_skew.run_attached(task, num_workers, seed, slowdown=slowdown)}

    accuracies = []
    for seed in SEEDS:
        run_name = f"{task.name}.workers{num_workers}.rounds{task.round_steps}.slowdown{slowdown}.seed{seed}"
        report.begin(run_name)
        result = load_or_measure(CACHE, run_name, {}, partial(measure, seed), rerun=report.arguments.rerun)
        accuracies.append(result["accuracy"])
    note = "seeds: " + "; ".join(f"{accuracy:.3f}" for accuracy in accuracies)
    report.record(name, statistics.mean(accuracies), "accuracy", note=note)


def measure_digits(report: Report) -> None:
    for round_steps in (10, 50):
        task = replace(label_skew.DIGITS, round_steps=round_steps)
        name = f"rounds{round_steps}"
        record_federated(report, f"{name}.federated", task, DIGITS_WORKERS)
        record_attached(report, f"{name}.equal", task, DIGITS_WORKERS, slowdown=1)
        record_attached(report, f"{name}.slow", task, DIGITS_WORKERS, slowdown=DIGITS_SLOWDOWN)


def measure_label_skew(report: Report) -> None:
    for task in (label_skew.LETTERS, label_skew.CURVES):
        for num_workers in (2, 3):
            name = f"{task.name}.workers{num_workers}"
            record_federated(report, f"{name}.federated", task, num_workers)
            record_attached(report, f"{name}.slow", task, num_workers, slowdown=LABEL_SKEW_SLOWDOWN)


PARTS: dict[str, Callable[[Report], None]] = {
    "digits": measure_digits,
    "label_skew": measure_label_skew,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    add_rerun_option(parser)
    return run_parts(__file__, parser, PARTS)
