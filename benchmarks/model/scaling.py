"""Measure how the spiking model's loss depends on its size, depth and learning rate, on children's books.

Every run reads the same 10 MB once. Each stage is one size:

    0.25M   1, 4 and 8 layers, and three learning rates at 4 layers (about 1 CPU hour).
    1M      1 and 4 layers with two seeds, 8 layers, and a lower learning rate at 4 layers (about 3 CPU hours).
    4M      1 and 4 layers (about 3 CPU hours).

Finished runs are cached in benchmarks/results/books, and unfinished ones have a checkpoint. The cache is committed, so
delete it to measure on your machine.
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass, replace
from statistics import mean

from benchmarks.common.report import Report
from benchmarks.model.quality.corpora import Books
from benchmarks.model.quality.lab import BPB, Lab, add_lab_options
from benchmarks.model.quality.recipes import SpikingRecipe
from benchmarks.model.quality.tuning import SPIKING

LR_DEPTH = 4
"""The number of layers at which learning rates are compared."""


@dataclass(frozen=True)
class Rung:
    """The runs at one size.

    Attributes:
        size: The number of trainable parameters.
        num_seeds: How many seeds to train, by number of layers.
        learning_rates: The rates to try besides that of the recipe.
        depth_target: How much the best deep model must beat one layer by, in bits per byte.
    """

    size: int
    num_seeds: dict[int, int]
    learning_rates: tuple[float, ...] = ()
    depth_target: float | None = None

    def list_seeds(self, num_layers: int) -> list[SpikingRecipe]:
        seeds = range(self.num_seeds[num_layers])
        return [replace(SPIKING, size=self.size, num_layers=num_layers, seed=seed) for seed in seeds]


LADDER = {
    "0.25M": Rung(250_000, {1: 1, 4: 1, 8: 1}, learning_rates=(0.007, 0.028)),
    "1M": Rung(1_000_000, {1: 2, 4: 2, 8: 1}, learning_rates=(0.007,), depth_target=0.02),
    "4M": Rung(4_000_000, {1: 1, 4: 1}),
}


def report_depths(report: Report, lab: Lab, rung: Rung) -> None:
    recipes = {num_layers: rung.list_seeds(num_layers) for num_layers in rung.num_seeds}
    lab.measure_all([recipe for seeds in recipes.values() for recipe in seeds], "valid")
    lab.measure_all([recipe for seeds in recipes.values() for recipe in seeds], "test")
    losses = {}
    for num_layers, seeds in recipes.items():
        config = seeds[0].spiking_config
        losses[num_layers] = mean(lab.get_loss(recipe, "test") for recipe in seeds)
        note = f"test split, mean of {len(seeds)} seeds, d_model {config.d_model}, d_ff {config.d_ff}"
        report.record(f"layers{num_layers}.loss", losses[num_layers], BPB, note=note)
    deep = [num_layers for num_layers, seeds in recipes.items() if num_layers > 1 and len(seeds) == len(recipes[1])]
    best = min(deep, key=lambda num_layers: mean(lab.get_loss(recipe, "valid") for recipe in recipes[num_layers]))
    note = f"loss of one layer minus that of {best} layers, with as many seeds"
    report.at_least("depth_gain", losses[1] - losses[best], BPB, target=rung.depth_target, note=note)


def report_learning_rates(report: Report, lab: Lab, rung: Rung) -> None:
    rates = sorted({SPIKING.learning_rate, *rung.learning_rates})
    recipes = [replace(SPIKING, size=rung.size, num_layers=LR_DEPTH, learning_rate=rate) for rate in rates]
    lab.measure_all(recipes, "valid")
    for recipe in recipes:
        note = f"validation split, {LR_DEPTH} layers"
        report.record(f"learning_rate.{recipe.learning_rate:g}", lab.get_loss(recipe, "valid"), BPB, note=note)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("size", choices=LADDER, help="the stage to run")
    add_lab_options(parser, "the folder with the splits of the books")
    report = Report(__file__, parser=parser)
    arguments = report.arguments
    lab = Lab.from_arguments(Books(arguments.data), parser, arguments)
    report_depths(report, lab, LADDER[arguments.size])
    report_learning_rates(report, lab, LADDER[arguments.size])
    report.record("cpu_hours", lab.cpu_hours, "hours", note="training and scoring of all runs")
    return report.finish(arguments.size)
