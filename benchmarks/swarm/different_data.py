"""Measure what it costs if the workers have different data, or different speeds.

The parts are:

    digits      three `attach` workers with different classes, against synchronous federated averaging (5 minutes)
    label_skew  the same on two tasks to which no rule was fitted, with one worker three times slower (12 minutes)
    text        `nano` on code, a dictionary and prose, against mixed shards of the same text (10 minutes)
    same_data   what the floor under the head's second moments costs if all workers have the same data (5 minutes)
    blocked     how long `attach` blocks a loop with 40 M parameters (3 minutes, on an idle machine)

`text` and `same_data` need `dict-gcide`. Finished runs are cached in benchmarks/results/different_data.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any
from unittest import mock

from benchmarks.common.cache import add_rerun_option, describe_training, load_or_measure
from benchmarks.common.report import Report
from benchmarks.swarm.speedup_parts.runs import Lab, Setup, SwarmRun
from benchmarks.swarm.support import attached_sleeper, label_skew, three_texts
from benchmarks.swarm.support.attached_scripts import run_workers
from spikemesh.lm.train.optimizer import InnerOptimizer

CACHE = "different_data"
BPB = "bits per byte"
SEEDS = (0, 1, 2)
DIGITS_WORKERS = 3
DIGITS_SLOWDOWN = 5
LABEL_SKEW_SLOWDOWN = 3
MAX_LABEL_SKEW_COST = 0.03
TEXT_SLOWDOWN = 3
MAX_SAME_DATA_COST_BPB = 0.015
BLOCKED_STEPS = 1200


def record_federated(report: Report, name: str, task: label_skew.Task, num_workers: int) -> float:
    """Report and return the mean accuracy of federated averaging, with the better of its two weightings."""
    report.begin(name)
    run = partial(label_skew.run_federated_averaging, task, num_workers)
    equal = statistics.mean(run(seed, weigh_by_size=False) for seed in SEEDS)
    by_size = statistics.mean(run(seed, weigh_by_size=True) for seed in SEEDS)
    best = max(equal, by_size)
    note = f"synchronous and uncompressed; {equal:.3f} with equal weights, {by_size:.3f} with weights by size"
    report.record(name, best, "accuracy", note=note)
    return best


def record_attached(
    report: Report, name: str, task: label_skew.Task, num_workers: int, *, slowdown: int, target: float
) -> None:
    """Report the mean accuracy of `attach`, which must reach `target`."""

    def measure(seed: int) -> dict[str, Any]:
        return {"accuracy": label_skew.run_attached(task, num_workers, seed, slowdown=slowdown)}

    accuracies = []
    for seed in SEEDS:
        run_name = f"{task.name}.workers{num_workers}.rounds{task.round_steps}.slowdown{slowdown}.seed{seed}"
        report.begin(run_name)
        result = load_or_measure(CACHE, run_name, {}, partial(measure, seed), rerun=report.arguments.rerun)
        accuracies.append(result["accuracy"])
    note = "seeds: " + "; ".join(f"{accuracy:.3f}" for accuracy in accuracies)
    report.at_least(name, statistics.mean(accuracies), "accuracy", target=target, note=note)


def measure_digits(report: Report) -> None:
    for round_steps in (10, 50):
        task = replace(label_skew.DIGITS, round_steps=round_steps)
        name = f"rounds{round_steps}"
        baseline = record_federated(report, f"{name}.federated", task, DIGITS_WORKERS)
        record_attached(report, f"{name}.equal", task, DIGITS_WORKERS, slowdown=1, target=baseline - 0.05)
        record_attached(report, f"{name}.slow", task, DIGITS_WORKERS, slowdown=DIGITS_SLOWDOWN, target=0.8)


def measure_label_skew(report: Report) -> None:
    for task in (label_skew.LETTERS, label_skew.CURVES):
        for num_workers in (2, 3):
            name = f"{task.name}.workers{num_workers}"
            baseline = record_federated(report, f"{name}.federated", task, num_workers)
            target = baseline - MAX_LABEL_SKEW_COST
            record_attached(report, f"{name}.slow", task, num_workers, slowdown=LABEL_SKEW_SLOWDOWN, target=target)


def measure_text(report: Report) -> None:
    load_texts = cache(partial(three_texts.ThreeTexts, report.arguments.wikitext))
    inputs = {"model": three_texts.PRESET.model.to_dict(), "train": describe_training(three_texts.PRESET.train)}

    def emulate(*, is_mixed: bool = False, slowdown: int = 1) -> dict[str, Any]:
        return {"loss": load_texts().emulate(is_mixed=is_mixed, slowdown=slowdown)}

    def emulate_without_floor() -> dict[str, Any]:
        with mock.patch.object(InnerOptimizer, "floor_second_moments", lambda *_: None):
            return emulate(is_mixed=True)

    def run_processes() -> dict[str, Any]:
        loss, counts = load_texts().run_processes(TEXT_SLOWDOWN)
        return {"loss": loss, "note": f"the workers published {counts} updates"}

    runs = {
        "mixed.no_floor": emulate_without_floor,
        "mixed": partial(emulate, is_mixed=True),
        "split": emulate,
        "slow": partial(emulate, slowdown=TEXT_SLOWDOWN),
        "slow.processes": run_processes,
    }
    losses = {}
    for name, measure in runs.items():
        report.begin(name)
        result = load_or_measure(CACHE, f"text.{name}", inputs, measure, rerun=report.arguments.rerun)
        losses[name] = result["loss"]
        report.record(f"{name}.loss", losses[name], BPB, note=result.get("note", ""))
    for name, target in (("split", 0.04), ("slow", 0.07), ("slow.processes", 0.07)):
        excess = losses[name] / losses["mixed"] - 1
        report.at_most(f"{name}.excess", excess, "fraction", target=target, note="above mixed shards")
    cost = losses["mixed"] - losses["mixed.no_floor"]
    report.at_most("mixed.cost", cost, BPB, target=MAX_SAME_DATA_COST_BPB, note="of the floor")


def measure_same_data(report: Report) -> None:
    """At equal speeds, the floor is the only rule that changes what the built-in trainer does."""
    lab = Lab(rerun=report.arguments.rerun, cache=CACHE)
    setup = Setup(name="same_data", text="dictionary", overrides={}, rounds=24)
    run = SwarmRun(setup=setup, workers=4, sealers=0, delay=0.1)
    with mock.patch.object(InnerOptimizer, "floor_second_moments", lambda *_: None):
        without_floor = lab.measure_swarm(replace(run, label="no_floor"))["loss"]
    with_floor = lab.measure_swarm(run)["loss"]
    note = f"of the floor; {without_floor} bits per byte without it"
    report.at_most("workers4.cost", with_floor - without_floor, BPB, target=MAX_SAME_DATA_COST_BPB, note=note)


def measure_blocked(report: Report) -> None:
    with tempfile.TemporaryDirectory() as root:
        outcomes = run_workers(Path(attached_sleeper.__file__), Path(root), num_workers=2, num_steps=BLOCKED_STEPS)
    results = [json.loads(outcome.output) for outcome in outcomes]
    share = max(result["blocked_s"] / result["loop_s"] for result in results)
    report.at_most("share", share, "fraction", target=0.1, note="of the loop's time; the worse of two workers")
    report.record("round_steps", max(result["round_steps"] for result in results), "steps", note="of the last round")
    ratio = max(result["round_steps"] * attached_sleeper.STEP_S / result["publishing_s"] for result in results)
    report.at_most("round_ratio", ratio, "times", target=5.0, note="duration of a round / time of publishing")


PARTS: dict[str, Callable[[Report], None]] = {
    "digits": measure_digits,
    "label_skew": measure_label_skew,
    "text": measure_text,
    "same_data": measure_same_data,
    "blocked": measure_blocked,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--part", choices=PARTS, action="append", help="run only this part; can be repeated")
    parser.add_argument("--wikitext", type=Path, default=Path("build/data/wikitext-2"), help="the folder of WikiText-2")
    add_rerun_option(parser)
    exit_code = 0
    for part in parser.parse_known_args()[0].part or PARTS:
        report = Report(__file__, parser=argparse.ArgumentParser(parents=[parser], add_help=False))
        PARTS[part](report)
        exit_code |= report.finish(part)
    return exit_code
