"""Measure how much more compute the spiking model needs than a Llama-style transformer, for the same loss.

    tune      Tune the transformer on the books, with ten trials of four minutes each (45 CPU minutes).
    rungs     Train it for 15 and 60 minutes, and ours for 4 and 35, and report the compute multiplier (two CPU hours).
    widths    Find the best learning rate of the matrices at two widths, one four times the other (ten minutes).
    ablation  Replace the parts of the 15-minute transformer by the spiking model's, one at a time (75 minutes).
    llama     Time the larger model against a transformer of equal loss in llama.cpp, which the first run compiles.
              If llama-bench is on the PATH, it checks our timer. It must be a native build too.

A part first does what is missing of the parts that it builds on. Each run uses one thread. The transformer's runs
count CPU time, so give each a core of its own, and tune on one kind of CPU. `llama` is most precise on an idle machine.

The result of each finished run is cached in benchmarks/results/ladder, under a hash of its settings. Its model is kept
in --models. An interrupted run starts again from the beginning. docs/benchmarks/index.md explains the method.
"""

from __future__ import annotations

import argparse
import shutil
from pathlib import Path
from typing import get_args

from benchmarks import ROOT
from benchmarks.common.cache import add_rerun_option
from benchmarks.common.corpora import Books, Split
from benchmarks.common.report import RESULTS, Report
from benchmarks.model.ladder_parts.curves import Rung, estimate_cpu_s, plot_curves
from benchmarks.model.ladder_parts.lab import BPB, Lab, Result, prepare_process
from benchmarks.model.ladder_parts.recipes import RUNGS_S, TRANSFORMER, Recipe, list_spiking_rungs
from benchmarks.model.ladder_parts.speed import report_against_llama_cpp
from benchmarks.model.ladder_parts.studies import WIDTHS, list_ablations, list_matrix_rates
from benchmarks.model.ladder_parts.training import time_steps
from benchmarks.model.ladder_parts.tuning import find_best, tune
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.utils.system.process import usable_cores

STEP_REPEATS = 25


def climb(lab: Lab) -> dict[Recipe, Result]:
    """Tune the transformer, and return its run at each rung. All choices use the validation split."""
    _, middle_s, top_s = RUNGS_S
    tuned = find_best(tune(TRANSFORMER, lab.validate)).recipe
    # A short run may prefer another optimizer than a long one, so the middle rung chooses again.
    chosen = min(tuned, tuned.switch_optimizer(), key=lambda recipe: lab.measure(recipe.scale_to(middle_s))["valid"])
    recipes = tuned, chosen.scale_to(middle_s), chosen.scale_to(top_s)
    return {recipe: lab.measure(recipe) for recipe in recipes}


def run_tune(report: Report, lab: Lab) -> None:
    trials = tune(TRANSFORMER, lab.validate)
    best = find_best(trials)
    for trial in trials:
        note = "validation split; chosen" if trial is best else "validation split"
        report.record(f"{trial.recipe.kind}.{trial.name}", trial.bits_per_byte, BPB, note=note)


def run_rungs(report: Report, lab: Lab) -> None:
    recipes = list_spiking_rungs()
    our_runs = dict(zip(recipes, lab.map(lab.measure, recipes), strict=True))
    their_runs = climb(lab)
    # The runs were hours apart, in which a machine's speed can drift by a fifth. So their steps are timed again.
    text = ConcatenatedText(lab.books.read("valid"))
    step_s = time_steps([*our_runs, *their_runs], text, num_repeats=STEP_REPEATS)
    ours = report_curve(report, our_runs, step_s)
    theirs = report_curve(report, their_runs, step_s)
    for recipe, rung in zip(recipes, ours, strict=True):
        their_s = estimate_cpu_s(theirs, rung.loss)
        method = "interpolated" if theirs[0].cpu_s <= their_s <= theirs[-1].cpu_s else "extrapolated"
        note = f"the transformer reaches this loss in {their_s:,.0f} s ({method})"
        report.at_most(f"multiplier.{recipe.cpu_s}s", rung.cpu_s / their_s, "times the compute", target=1.2, note=note)
    if report.arguments.commit:
        plot_curves({"spiking model": ours, "transformer": theirs}, RESULTS / "ladder.svg")


def report_curve(report: Report, runs: dict[Recipe, Result], step_s: dict[Recipe, float]) -> list[Rung]:
    curve = []
    for recipe, result in runs.items():
        name = f"{recipe.kind}.{recipe.cpu_s}s"
        training = f"{result['num_bytes'] / 1e6:.1f} MB with {recipe.train.optimizer}"
        note = f"test split; {result['num_parameters']:,} parameters; {training}; {recipe.name}"
        report.record(f"{name}.loss", result["test"], BPB, note=note)
        if "firing" in result:
            report.at_most(f"{name}.firing", result["firing"], "of all neurons", target=0.25, note="on a test chapter")
        cpu_s = result["num_steps"] * step_s[recipe]
        report.record(f"{name}.compute", cpu_s, "s", note=f"{result['num_steps']:,} steps, timed beside the other runs")
        curve.append(Rung(cpu_s, result["test"]))
    return curve


def run_widths(report: Report, lab: Lab) -> None:
    for d_model in WIDTHS:
        recipes = list_matrix_rates(d_model)
        losses = dict(zip(recipes, lab.map(lab.validate, list(recipes.values())), strict=True))
        for base, loss in losses.items():
            report.record(f"width{d_model}.base{base:g}.loss", loss, BPB, note="validation split; one seed")
        best = min(losses, key=losses.__getitem__)
        report.record(f"width{d_model}.best", best, "lr_base_fan_in", note="the value with the lowest loss")


def run_ablation(report: Report, lab: Lab) -> None:
    runs = climb(lab)
    curve = [Rung(recipe.cpu_s, result["valid"]) for recipe, result in runs.items()]
    _, transformer, _ = runs
    num_tokens = runs[transformer]["num_steps"] * transformer.step_tokens
    previous_loss = runs[transformer]["valid"]
    report.record("transformer.loss", previous_loss, BPB, note=f"validation split; {transformer.name}")
    recipes = list_ablations(transformer, num_tokens)
    for name, result in zip(recipes, lab.map(lab.measure, list(recipes.values())), strict=True):
        loss = result["valid"]
        note = f"validation split; {result['num_parameters']:,} parameters; {recipes[name].name}"
        report.record(f"{name}.loss", loss, BPB, note=note)
        cost = estimate_cpu_s(curve, previous_loss) / estimate_cpu_s(curve, loss)
        report.record(f"{name}.cost", cost, "times the compute", note="its change in loss, on the transformer's curve")
        previous_loss = loss


def run_llama(report: Report, lab: Lab) -> None:
    *_, ours = list_spiking_rungs()
    lab.measure(ours)
    turns = report.arguments.turns
    report_against_llama_cpp(report, lab, ours, [*climb(lab)], num_turns=turns, llama_bench=shutil.which("llama-bench"))


PARTS = {
    "tune": run_tune,
    "rungs": run_rungs,
    "widths": run_widths,
    "ablation": run_ablation,
    "llama": run_llama,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("--books", type=Path, default=Path("build/data/books"), help="default: %(default)s")
    parser.add_argument("--models", type=Path, default=ROOT / "build" / "ladder", help="default: build/ladder")
    parser.add_argument("--jobs", type=int, default=usable_cores(), help="runs at a time; default: one per core")
    parser.add_argument("--turns", type=int, default=100, help="repeats of each timing; default: 100")
    add_rerun_option(parser)
    report = Report(__file__, parser=parser)
    arguments = report.arguments
    books = Books(arguments.books)
    try:
        for split in get_args(Split):
            books.read(split)
    except ValueError as error:
        parser.error(str(error))
    prepare_process()
    PARTS[arguments.part](report, Lab(books, arguments.models, arguments.jobs, arguments.rerun))
    return report.finish(arguments.part)
