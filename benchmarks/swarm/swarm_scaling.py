"""Measure how the loss of a swarm depends on the compression and the delay of its updates.

All runs train on `dict-gcide`, with the batches and rounds of `nano`. The parts are:

    targets       the three runs that have targets; run this after changing the outer optimizer
    compression   four volunteers for 96 rounds at three top-k fractions, against DiLoCo and SparseLoCo
    processes     the top-1/64 run again, with four real nodes
    background    four volunteers whose updates are late, because they publish and rebase while they train on

Except in `processes`, the swarm is emulated in one process, with the real outer optimizer and codec. DiLoCo and
SparseLoCo are synchronous, and get the best of three and four outer settings in a run of 24 rounds.

Everything takes about two hours on one core of an AMD EPYC. Finished runs are cached, so an interrupted benchmark
resumes, and two processes can work on different parts. With --commit, `compression` also saves its plot.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from fractions import Fraction
from statistics import mean
from typing import Any

from benchmarks.common.cache import add_rerun_option
from benchmarks.common.report import RESULTS, Report
from benchmarks.swarm.support.scaling_plots import plot_compression
from benchmarks.swarm.support.scaling_runs import Method, Run, measure

LONG_ROUNDS = 96
DEFAULT = Fraction(1, 4)
MEDIUM = Fraction(1, 16)
SPARSE = Fraction(1, 64)
DILOCO_SETTINGS = ((1.0, 0.3), (0.8, 0.6), (0.7, 0.9))
"""Pairs of an outer learning rate and a Nesterov momentum. The last is the paper's."""
SPARSELOCO_RATES = (1.0, 1.6, 2.5, 4.0)

PREVIOUS_LOSSES = {Run("swarm", rounds=LONG_ROUNDS): 1.176, Run("swarm", 16): 1.225}
"""The losses of the outer optimizer that decision 041 replaced, which had error feedback and an update EMA.

The model read bytes at that time, and each step had 1,024 of them.
"""
NOISE_NATS = 0.01
MAX_SPARSE_COST = 0.035
MAX_DELAY_COST_BITS = 0.015
DELAY_METHODS: tuple[Method, ...] = ("swarm", "background", "late")
DELAY_SEEDS = (0, 1)
NATS = "nats per byte"


def report_run(report: Report, run: Run) -> Mapping[str, Any]:
    """Train `run` unless it is cached, and report its loss."""
    report.begin(run.name)
    result = measure(run, report.arguments.rerun)
    target = round(PREVIOUS_LOSSES[run] + NOISE_NATS, 3) if run in PREVIOUS_LOSSES else None
    note = f"{result['sent_bytes']:,} bytes of updates per volunteer; {result['date']}, {result['cpu']}"
    report.at_most(run.name, result["loss"], NATS, target=target, note=note)
    if result["sent_bytes"]:
        ratio = 4 * result["num_parameters"] * run.rounds / result["sent_bytes"]
        report.record(f"{run.name}.compression", ratio, "times", note="fp32 against the encoded update")
    return result


def choose_best(report: Report, runs: Iterable[Run]) -> Run:
    return min(runs, key=lambda run: report_run(report, run)["loss"])


def tune_diloco(report: Report, run: Run) -> Run:
    return choose_best(report, (replace(run, outer_lr=lr, outer_momentum=beta) for lr, beta in DILOCO_SETTINGS))


def report_cost(report: Report, name: str, loss: float, reference: float, target: float | None = None) -> None:
    report.at_most(f"{name}.cost", loss / reference - 1, "fraction", target=target, note="loss above the swarm at 1/4")


def measure_targets(report: Report) -> None:
    report_run(report, Run("swarm", 16))
    default, sparse = (report_run(report, Run("swarm", rounds=LONG_ROUNDS, topk=topk)) for topk in (DEFAULT, SPARSE))
    report_cost(report, "top1_64", sparse["loss"], default["loss"], MAX_SPARSE_COST)


def measure_compression(report: Report) -> None:
    swarm = {
        topk: report_run(report, Run("swarm", rounds=LONG_ROUNDS, topk=topk)) for topk in (DEFAULT, MEDIUM, SPARSE)
    }
    diloco = tune_diloco(report, Run("diloco"))
    sparseloco = choose_best(report, (Run("sparseloco", topk=SPARSE, outer_lr=lr) for lr in SPARSELOCO_RATES))
    baselines = {run.method: report_run(report, replace(run, rounds=LONG_ROUNDS)) for run in (diloco, sparseloco)}
    alone = report_run(report, Run("centralized", 1, LONG_ROUNDS))
    for name, result in ({f"top1_{topk.denominator}": result for topk, result in swarm.items()} | baselines).items():
        report_cost(report, name, result["loss"], swarm[DEFAULT]["loss"])
    report_cost(report, "alone", alone["loss"], swarm[DEFAULT]["loss"])
    for topk in (DEFAULT, SPARSE):
        report_run(report, Run("swarm", 1, LONG_ROUNDS, topk))
    if report.arguments.commit:
        plot_compression(swarm, baselines, alone["loss"], RESULTS / "swarm_scaling.compression.svg")


def measure_processes(report: Report) -> None:
    reference = report_run(report, Run("swarm", rounds=LONG_ROUNDS))
    result = report_run(report, Run("processes", rounds=LONG_ROUNDS, topk=SPARSE))
    report_cost(report, "top1_64", result["loss"], reference["loss"], MAX_SPARSE_COST)


def measure_background(report: Report) -> None:
    note = f"against jobs without delay; mean of {len(DELAY_SEEDS)} seeds"
    for topk in (DEFAULT, SPARSE):
        losses = {
            method: mean(report_run(report, Run(method, topk=topk, seed=seed))["loss"] for seed in DELAY_SEEDS)
            for method in DELAY_METHODS
        }
        for method in DELAY_METHODS[1:]:
            cost = (losses[method] - losses["swarm"]) / math.log(2)
            name = f"{method}.top1_{topk.denominator}.cost"
            report.at_most(name, cost, "bits per byte", target=MAX_DELAY_COST_BITS, note=note)


PARTS: dict[str, Callable[[Report], None]] = {
    "targets": measure_targets,
    "compression": measure_compression,
    "processes": measure_processes,
    "background": measure_background,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--part", choices=PARTS, action="append", help="run only this part; can be repeated")
    add_rerun_option(parser)
    exit_code = 0
    for part in parser.parse_known_args()[0].part or PARTS:
        report = Report(__file__, parser=argparse.ArgumentParser(parents=[parser], add_help=False))
        PARTS[part](report)
        exit_code |= report.finish(part)
    return exit_code
