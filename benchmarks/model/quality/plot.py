"""Plot the test loss against trainable parameters and against operations per byte."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

PUBLISHED = {
    "Multiplicative LSTM (Krause et al. 2016)": 1.265,
    "Event-based GRU (Nazeer et al. 2023)": 1.240,
    "AWD-LSTM, 33 M (Merity et al. 2017)": 1.181,
}
"""Test losses in bits per byte. A word perplexity P is converted as log2(P) / 5.1165, the split's bytes per word."""

COLORS = ("#c2410c", "#2a6fc9", "#16916a", "#7c3aed")
AXES = {"num_parameters": "trainable parameters", "operations_per_byte": "operations per byte"}


def plot_results(curves: Mapping[str, Sequence[Mapping[str, Any]]], path: Path) -> None:
    """Save an SVG with one line per label. Each result has `bits_per_byte` and the keys of `AXES`."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure
    from matplotlib.ticker import EngFormatter, LogLocator, NullFormatter

    figure = Figure(figsize=(10, 4.6), layout="constrained")
    for axes, (key, title) in zip(figure.subplots(1, 2, sharey=True), AXES.items(), strict=True):
        for (label, results), color in zip(curves.items(), COLORS, strict=False):
            xs, losses = ([result[name] for result in results] for name in (key, "bits_per_byte"))
            axes.plot(xs, losses, "o-", color=color, label=label)
        for label, loss in PUBLISHED.items():
            axes.axhline(loss, color="#999999", linewidth=0.8, linestyle=":")
            axes.annotate(label, (0.01, loss), xycoords=("axes fraction", "data"), color="#555555", size=8, va="bottom")
        axes.set(xscale="log", xlabel=title)
        axes.xaxis.set(major_locator=LogLocator(subs=(1, 2, 5)), major_formatter=EngFormatter())
        axes.xaxis.set_minor_formatter(NullFormatter())
        axes.spines[["top", "right"]].set_visible(False)
    figure.axes[0].set_ylabel("WikiText-2 test loss (bits per byte)")
    figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside upper center", ncols=4, frameon=False)
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "wikitext"}):
        figure.savefig(path, metadata={"Date": None})
