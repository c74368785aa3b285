"""Compare spiking models with transformers on WikiText-2, in bits per byte and operations per byte.

    sizes   Train each kind of model at 0.25 and 1 M parameters for one epoch, and score the test split.
    parts   Change one part of the 0.25 M spiking model at a time, and score the validation split.

The "aided" transformer has the spiking model's n-gram tables and copy head, and the "plain" one does not. Each run uses
one core. An interrupted command resumes within minutes of where it stopped: finished runs are cached in
benchmarks/results/wikitext, and unfinished ones have a checkpoint. The cache is committed, so delete it to measure on
your machine, which takes about six CPU hours.
"""

from __future__ import annotations

import argparse
import json
from dataclasses import replace

from benchmarks.common.report import RESULTS, Report
from benchmarks.model.quality.corpora import WikiText
from benchmarks.model.quality.lab import BPB, Lab, Result, add_lab_options
from benchmarks.model.quality.plot import plot_results
from benchmarks.model.quality.recipes import Kind, Recipe
from benchmarks.model.quality.tuning import SPIKING, find_best, tune

SMALL = 250_000
LARGE = 1_000_000
SPIKING_SIZES = (SPIKING, replace(SPIKING, size=LARGE, num_layers=4))
LABELS = {"spiking": "spiking", "aided": "transformer with aids", "plain": "plain transformer"}

BINARY = replace(
    SPIKING,
    max_event=1,
    gate=False,
    num_layers=1,
    table_share=0.4,
    ff_ratio=2.0,
    learning_rate=0.0167,
    head_lr_mult=0.65,
    weight_decay=0.01,
)
"""Binary spikes do better without the gate. The other changes are the tuned values of the previous block."""
PREVIOUS_BLOCK = RESULTS / "wikitext" / "previous_block.json"
"""The losses of the block that the gated one replaced, with binary spikes. The file says how to measure them."""

EVENT_SIZES = {max_event: replace(SPIKING, max_event=max_event) for max_event in (7, 15, 127)}
EVENT_TOLERANCE = 0.01
WITHOUT = {part: replace(SPIKING, **{part: False}) for part in ("gate", "norm", "leak", "fast_weights")}


def report_sizes(report: Report, lab: Lab) -> None:
    recipes: dict[Kind, tuple[Recipe, ...]] = {"spiking": SPIKING_SIZES}
    for kind in ("aided", "plain"):
        trials = tune(kind, lambda recipe: lab.get_loss(recipe, "valid"))
        for trial in trials:
            report.record(f"tune.{kind}.{trial.change}", trial.bits_per_byte, BPB, note="validation split")
        recipes[kind] = tuple(replace(find_best(trials).recipe, size=size) for size in (SMALL, LARGE))
    everything = [BINARY, *(recipe for sizes in recipes.values() for recipe in sizes)]
    lab.measure_all(everything, "valid")
    lab.measure_all(everything, "test")

    results = {kind: [report_model(report, lab, recipe) for recipe in sizes] for kind, sizes in recipes.items()}
    ours = results["spiking"][-1]
    theirs = results["aided"][-1]
    for name, key, target in (("loss", "bits_per_byte", 1.0), ("operations", "operations_per_byte", 0.3)):
        note = "spiking model / aided transformer"
        report.at_most(f"ratio.1M.{name}", ours[key] / theirs[key], "times", target=target, note=note)
    for percentile, beta in zip((5, 50, 95), ours["beta_percentiles"], strict=True):
        report.record(
            f"spiking.1M.beta.p{percentile}", beta, "per token", note="learned fraction of the potential kept"
        )
    report_binary(report, lab)
    if report.arguments.commit:
        plot_results({LABELS[kind]: curve for kind, curve in results.items()}, RESULTS / "wikitext.svg")


def report_model(report: Report, lab: Lab, recipe: Recipe) -> Result:
    """Report the loss and the costs of a trained model, and return all of its results."""
    result = lab.measure(recipe, "valid") | lab.measure(recipe, "test")
    name = f"{recipe.kind}.{recipe.size / 1e6:g}M"
    note = f"{result['num_parameters']:,} parameters, {recipe.num_layers} layers, one epoch"
    report.record(f"{name}.loss", result["bits_per_byte"], BPB, note=note)
    report.record(f"{name}.operations", result["operations_per_byte"], "per byte", note="a multiply-add counts as one")
    report.record(f"{name}.training", result["train_cpu_s"] / 60, "CPU minutes", note=result["precision"])
    return result


def report_binary(report: Report, lab: Lab) -> None:
    loss = lab.get_loss(BINARY, "test")
    previous_loss = json.loads(PREVIOUS_BLOCK.read_text())["test"]["bits_per_byte"]
    report.record("binary.loss", loss, BPB, note="0.25 M parameters, binary spikes, no gate")
    report.record("binary.previous_loss", previous_loss, BPB, note="the previous block with binary spikes")
    report.at_most("binary.change", loss - previous_loss, BPB, target=0.02, note="against the previous block")


def report_parts(report: Report, lab: Lab) -> None:
    lab.measure_all([*EVENT_SIZES.values(), *WITHOUT.values()], "valid")
    default_loss = lab.get_loss(SPIKING, "valid")
    losses = {max_event: lab.get_loss(recipe, "valid") for max_event, recipe in EVENT_SIZES.items()}
    for max_event, loss in losses.items():
        report.record(f"max_event.{max_event}", loss, BPB, note="validation split")
    chosen = min(max_event for max_event, loss in losses.items() if loss <= min(losses.values()) + EVENT_TOLERANCE)
    report.record("max_event.chosen", chosen, "units", note=f"the smallest within {EVENT_TOLERANCE} of the best loss")
    for part, recipe in WITHOUT.items():
        loss = lab.get_loss(recipe, "valid")
        report.record(f"without.{part}", loss, BPB, note="validation split, equally many parameters")
        report.record(f"gain.{part}", loss - default_loss, BPB, note="loss without this part, minus loss with it")


def main() -> int:
    stages = {"sizes": report_sizes, "parts": report_parts}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("stage", nargs="?", choices=stages, default="sizes", help="default: sizes")
    add_lab_options(parser, "the folder with the three splits of WikiText-2")
    report = Report(__file__, parser=parser)
    arguments = report.arguments
    lab = Lab.from_arguments(WikiText(arguments.data), parser, arguments)
    stages[arguments.stage](report, lab)
    report.record("cpu_hours", lab.cpu_hours, "hours", note="training and scoring of all runs")
    return report.finish(None if arguments.stage == "sizes" else arguments.stage)
