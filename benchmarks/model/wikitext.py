"""Compare spiking models with transformers on WikiText-2, in bits per byte, operations per byte and speed.

    tune    Search hyperparameters at 0.25 M parameters, on the validation split (3.7 CPU hours).
    sizes   Train each kind of model at each size for one epoch, and score the test split (2 CPU hours).
    best    Train the preset `base` for three epochs with `spikemesh join`, and score its exports (3 CPU hours).

The "aided" transformer has the spiking model's n-gram tables and copy head, and the "plain" one does not. Each job uses
one core, but the best model uses `--jobs` cores. An interrupted command resumes within minutes of where it stopped:
finished runs are cached in benchmarks/results/wikitext, and unfinished ones have a checkpoint. The cache is committed,
so delete it to measure on your machine. With the checkpoints in place, `--rerun .speed` times generation again.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
from collections.abc import Callable, Mapping
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Literal, get_args

from benchmarks import ROOT
from benchmarks.common.cache import Rerun, add_rerun_option, load_or_measure
from benchmarks.common.report import RESULTS, Report
from benchmarks.model.wikitext_parts.best import PRESET, WEIGHT_FORMATS, BestRun
from benchmarks.model.wikitext_parts.measurement import SHA256_PREFIXES, Experiment, read_split
from benchmarks.model.wikitext_parts.plot import plot_results
from benchmarks.model.wikitext_parts.recipes import Kind, Recipe
from benchmarks.model.wikitext_parts.tuning import Trial, find_best, tune
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE
from spikemesh.utils.system import usable_cores

STAGES = ("tune", "sizes", "best")
SIZES: Mapping[Kind, tuple[int, ...]] = {
    "spiking": (250_000, 1_000_000, 4_000_000),
    "aided": (250_000, 1_000_000),
    "plain": (250_000, 1_000_000),
}
LABELS: Mapping[Kind, str] = {"spiking": "spiking", "aided": "transformer with aids", "plain": "plain transformer"}
BPB = "bits per byte"
BEST_TARGET = 1.5

Result = dict[str, Any]


class Lab:
    """Runs measurements in a pool of processes, and caches the results. Several threads may call its methods."""

    def __init__(self, pool: Executor, data: Path, checkpoints: Path, rerun: Rerun) -> None:
        self._pool, self._data, self._checkpoints, self._rerun = pool, data, checkpoints, rerun
        self._results: dict[str, Result] = {}

    def measure(self, recipe: Recipe, what: Literal["valid", "test", "speed"]) -> Result:
        experiment = Experiment(recipe, self._data, self._checkpoints)
        work = {"valid": experiment.validate, "test": experiment.test, "speed": experiment.time_generation}[what]
        return self._load_or_run(f"{experiment.name}.{what}", experiment.inputs, work)

    def measure_best(self, num_threads: int) -> dict[str, Result]:
        """Train the best model, and return its results by weight format."""
        run = BestRun(self._data, self._checkpoints)
        training = self._load_or_run(f"{run.name}.train", run.inputs, partial(run.train, num_threads))

        def test(weight_format: str) -> Result:
            name = f"{run.name}.{weight_format}.test"
            return training | self._load_or_run(name, run.inputs, partial(run.test, weight_format))

        with ThreadPoolExecutor() as threads:
            results = dict(zip(WEIGHT_FORMATS, threads.map(test, WEIGHT_FORMATS), strict=True))
        results["float"] |= self._load_or_run(f"{run.name}.speed", run.inputs, run.time_generation)
        return results

    def _load_or_run(self, name: str, inputs: dict[str, Any], work: Callable[[], Result]) -> Result:
        if name not in self._results:
            self._results[name] = load_or_measure(
                "wikitext", name, inputs, lambda: self._pool.submit(work).result(), rerun=self._rerun
            )
        return self._results[name]

    @property
    def cpu_hours(self) -> float:
        keys = "train_cpu_s", "score_cpu_s"
        return sum(result.get(key, 0) for result in self._results.values() for key in keys) / 3600


def run_kind(lab: Lab, kind: Kind, stages: list[str]) -> tuple[list[Trial], dict[int, Result]]:
    """Tune one kind of model, and then train it at each size. Return the trials, and the results by size."""
    trials = tune(kind, lambda recipe: lab.measure(recipe, "valid")["bits_per_byte"])
    recipes = [replace(find_best(trials).recipe, size=size) for size in SIZES[kind] if "sizes" in stages]
    return trials, {recipe.size: lab.measure(recipe, "valid") | lab.measure(recipe, "test") for recipe in recipes}


def report_kind(report: Report, kind: Kind, trials: list[Trial], results: Mapping[int, Result]) -> None:
    for trial in trials:
        report.record(f"tune.{kind}.{trial.change}", trial.bits_per_byte, BPB, note="validation split")
    smaller_loss = None
    for size, result in results.items():
        name, note = f"{kind}.{size / 1e6:g}M", f"{result['num_parameters']:,} parameters, one epoch"
        target = smaller_loss if kind == "spiking" else None
        report.at_most(f"{name}.loss", result["bits_per_byte"], BPB, target=target, note=note)
        report_cost(report, name, result)
        smaller_loss = result["bits_per_byte"]


def report_best(report: Report, results: Mapping[str, Result]) -> None:
    for weight_format, result in results.items():
        name, target = f"best.{weight_format}", BEST_TARGET if weight_format == "float" else None
        note = f"`{PRESET}`, {result['num_parameters']:,} parameters, {result['epochs']:g} epochs"
        report.at_most(f"{name}.loss", result["bits_per_byte"], BPB, target=target, note=note)
        report.record(f"{name}.file", result["file_bytes"], "bytes", note="written by `spikemesh export`")
    report_cost(report, "best.float", results["float"])


def report_cost(report: Report, name: str, result: Result) -> None:
    report.record(f"{name}.operations", result["operations_per_byte"], "per byte", note="additions or multiply-adds")
    report.record(f"{name}.training", result["train_cpu_s"] / 60, "CPU minutes", note=result["precision"])
    report.record(f"{name}.generation", result["generated_bytes_per_s"], "bytes/s", note="one core, float32")
    if (bound := result.get("generated_bytes_per_s_bound")) is not None:
        report.record(f"{name}.generation_bound", bound, "bytes/s", note="one BLAS product with all matrix weights")


def report_comparison(report: Report, ours: Result, theirs: Result) -> None:
    for name, key, target in (("loss", "bits_per_byte", 1.01), ("operations", "operations_per_byte", 0.2)):
        note = "spiking model / aided transformer"
        report.at_most(f"ratio.1M.{name}", ours[key] / theirs[key], "times", target=target, note=note)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, required=True, help="the folder with the three splits of WikiText-2")
    parser.add_argument("--checkpoints", type=Path, default=ROOT / "build" / "wikitext", help="default: build/wikitext")
    parser.add_argument("--until", choices=STAGES, default=STAGES[-1], help="the last stage to run")
    parser.add_argument("--kinds", nargs="+", choices=get_args(Kind), default=get_args(Kind), help="default: all")
    parser.add_argument("--jobs", type=int, default=usable_cores(), help="runs at a time; default: one per core")
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    arguments = report.arguments
    try:
        for split in SHA256_PREFIXES:
            read_split(arguments.data, split)
    except ValueError as error:
        parser.error(str(error))
    os.environ["OMP_NUM_THREADS"] = os.environ["OPENBLAS_NUM_THREADS"] = "1"  # The workers inherit these.
    os.environ[ADMIN_KEYS_VARIABLE] = str(arguments.checkpoints / "keys")
    stages, kinds = [*STAGES[: STAGES.index(arguments.until) + 1]], arguments.kinds
    with (
        ProcessPoolExecutor(arguments.jobs, multiprocessing.get_context("spawn")) as pool,
        ThreadPoolExecutor() as threads,
    ):
        lab = Lab(pool, arguments.data, arguments.checkpoints, arguments.rerun)
        outcomes = dict(zip(kinds, threads.map(lambda kind: run_kind(lab, kind, stages), kinds), strict=True))
        best = lab.measure_best(arguments.jobs) if "best" in stages else {}
        for trials, results in outcomes.values():  # One at a time, because a busy machine would skew the speeds.
            for size in results:
                results[size] |= lab.measure(replace(find_best(trials).recipe, size=size), "speed")
    for kind, (trials, results) in outcomes.items():
        report_kind(report, kind, trials, results)
    if best:
        report_best(report, best)
    if "sizes" in stages and {"spiking", "aided"} <= {*kinds}:
        report_comparison(report, outcomes["spiking"][1][1_000_000], outcomes["aided"][1][1_000_000])
        if arguments.commit:
            curves = {LABELS[kind]: [*results.values()] for kind, (_, results) in outcomes.items()}
            curves |= {"spiking, three epochs": [best["float"]]} if best else {}
            plot_results(curves, RESULTS / "wikitext.svg")
    report.at_most("cpu_hours", lab.cpu_hours, "hours", target=14, note="training and scoring of all runs")
    return report.finish()
