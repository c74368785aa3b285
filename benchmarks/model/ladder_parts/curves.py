"""Curves of the loss against a cost, such as compute: read the cost of a loss from them, and plot them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise, product
from pathlib import Path
from typing import NamedTuple

from matplotlib.figure import Figure

from benchmarks.model.ladder_parts.recipes import RUNGS_S


class Rung(NamedTuple):
    """The test loss of a finished run, in bits per byte."""

    cpu_s: float
    loss: float


def estimate_cpu_s(curve: Sequence[Rung], loss: float) -> float:
    """Return the CPU time in which a family reaches `loss`, by interpolating in the logarithm of the time.

    Beyond either end of the `curve`, its nearest segment is extended.

    Raises:
        ValueError: The loss does not fall from each rung to the next, so there may be several answers or none.
    """
    segments = list(pairwise(curve))
    if any(longer.loss >= shorter.loss for shorter, longer in segments):
        raise ValueError(f"a longer run has not reached a lower loss, so check its recipe: {curve}")
    for shorter, longer in segments:
        fraction = (shorter.loss - loss) / (shorter.loss - longer.loss)
        if fraction <= 1:
            break
    return shorter.cpu_s * math.pow(longer.cpu_s / shorter.cpu_s, fraction)


class Point(NamedTuple):
    """A model's loss, and a cost of running it."""

    loss: float
    cost: float


def estimate_cost(points: Sequence[Point], loss: float) -> float:
    """Return the lowest cost of reaching `loss`, interpolating the cost's logarithm between any two of the models.

    If no model is that good, the best one stands in, which understates the cost.

    Raises:
        ValueError: All models are better, so a smaller one than any of them would do.
    """
    if all(point.loss < loss for point in points):
        raise ValueError(f"all models have a lower loss than {loss:.3f}, so add a smaller one: {points}")
    loss = max(loss, min(point.loss for point in points))
    costs = [point.cost for point in points if point.loss <= loss]
    for better, worse in product(points, points):
        if better.loss < loss < worse.loss:
            fraction = (worse.loss - loss) / (worse.loss - better.loss)
            costs.append(worse.cost * math.pow(better.cost / worse.cost, fraction))
    return min(costs)


def plot_curves(curves: Mapping[str, Sequence[Rung]], path: Path) -> None:
    """Draw the named curves into an SVG file."""
    figure = Figure(figsize=(5, 3.2), layout="constrained")
    axes = figure.subplots()
    axes.set(xlabel="CPU minutes", xscale="log", ylabel="test loss (bits per byte)")
    for name, curve in curves.items():
        minutes = [rung.cpu_s / 60 for rung in curve]
        axes.plot(minutes, [rung.loss for rung in curve], marker="o", label=name)
    ticks = [cpu_s / 60 for cpu_s in RUNGS_S]
    axes.set_xticks(ticks, [f"{tick:g}" for tick in ticks])
    axes.minorticks_off()
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(path, metadata={"Date": None})
