"""The plot of the `swarm_scaling` benchmark, which takes losses in nats and shows them in bits."""

from __future__ import annotations

from collections.abc import Mapping
from fractions import Fraction
from pathlib import Path
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from spikemesh.utils.units import nats_to_bits

Result = Mapping[str, Any]

OURS = "#c2410c"
BASELINE = "#2a6fc9"
GRAY = "#666666"
BASELINE_LABELS = {"diloco": "DiLoCo, fp32", "sparseloco": "SparseLoCo, top 1/64"}


def plot_compression(
    swarm: Mapping[Fraction, Result], baselines: Mapping[str, Result], alone: float, path: Path
) -> None:
    """Plot the final loss against the total size of one volunteer's updates."""
    axes = _make_axes("What compression costs (nano, four volunteers, 96 rounds)", "updates of one volunteer (MB)")
    axes.plot(*zip(*map(_to_point, swarm.values()), strict=True), color=OURS)
    points = [(f"spikemesh, top {topk}", result, OURS) for topk, result in swarm.items()]
    points += [(BASELINE_LABELS[name], result, BASELINE) for name, result in baselines.items()]
    for label, result, color in points:
        axes.plot(*_to_point(result), color=color, marker="o")
        axes.annotate(label, _to_point(result), (5, 5), textcoords="offset points", color=color)
    axes.axhline(nats_to_bits(alone), color=GRAY, linewidth=0.8, linestyle=":")
    position = (0.99, nats_to_bits(alone))
    axes.annotate("one worker alone", position, xycoords=("axes fraction", "data"), color=GRAY, ha="right", va="bottom")
    axes.set_xticks([1, 10, 100], ["1", "10", "100"])
    axes.set_xlim(0.3, 400)
    axes.margins(y=0.12)
    axes.figure.savefig(path, metadata={"Date": None})


def _to_point(result: Result) -> tuple[float, float]:
    return result["sent_bytes"] / 1e6, nats_to_bits(result["loss"])


def _make_axes(title: str, xlabel: str) -> Axes:
    axes = Figure(figsize=(6.4, 3.6), layout="constrained").subplots()
    axes.set(title=title, xlabel=xlabel, ylabel="held-out loss (bits per byte)", xscale="log")
    axes.minorticks_off()
    axes.spines[["top", "right"]].set_visible(False)
    return axes
