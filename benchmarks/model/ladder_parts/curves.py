"""Curves of the loss against compute: read the compute for a loss from them, and plot them."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from matplotlib.figure import Figure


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


def plot_curves(curves: Mapping[str, Sequence[Rung]], path: Path) -> None:
    """Draw the named curves into an SVG file."""
    figure = Figure(figsize=(5, 3.2), layout="constrained")
    axes = figure.subplots()
    axes.set(xlabel="CPU minutes", xscale="log", ylabel="test loss (bits per byte)")
    for name, curve in curves.items():
        minutes = [rung.cpu_s / 60 for rung in curve]
        axes.plot(minutes, [rung.loss for rung in curve], marker="o", label=name)
        axes.set_xticks(minutes, [f"{value:g}" for value in minutes])
    axes.minorticks_off()
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(path, metadata={"Date": None})
