"""Plot training losses against the amount of data and against time."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from benchmarks.model.support.training import BATCH_SIZE, SEQ_LEN

if TYPE_CHECKING:
    from matplotlib.axes import Axes

COLORS = {"nano": "#c2410c", "transformer": "#2a6fc9", "lstm": "#16916a"}
MB = 1e6
MAX_LOSS_NATS = 2.2
"""The top of the loss axis in nats per byte. Higher losses occur only at the very start of training."""


LABEL_HEIGHT_NATS = 0.05
"""The height of a label, in units of the loss axis."""


class Panel(NamedTuple):
    """The results for one dataset: the runs by model, and the compressors' losses in nats per byte."""

    runs: Mapping[str, Mapping[str, Any]]
    compressors: Mapping[str, float]
    time_ratio: float
    """The step time of `nano` divided by that of the transformer."""


def plot_loss_curves(panels: Mapping[str, Panel], path: Path) -> None:
    """Save a figure with one row per panel: the mean training loss by data on the left, and by time on the right."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(11.2, 3.0 * len(panels)), layout="constrained")
    rows = figure.subplots(len(panels), 2, sharey="row", squeeze=False)
    for (by_data, by_time), (title, panel) in zip(rows, panels.items(), strict=True):
        _plot_runs(by_data, panel, dict.fromkeys(panel.runs, BATCH_SIZE * SEQ_LEN / MB))
        _plot_runs(by_time, panel, {"transformer": 1.0, "nano": panel.time_ratio})
        _plot_compressors(by_data, panel.compressors)
        by_data.set(
            title=title, xlabel="training data, MB", ylabel="training loss, nats per byte", ylim=(None, MAX_LOSS_NATS)
        )
        by_data.legend(frameon=False)
        by_time.set(xlabel="time, in transformer steps")
        bits = by_time.secondary_yaxis("right", (lambda nats: nats / math.log(2), lambda bits: bits * math.log(2)))
        bits.set_ylabel("bits per byte")
    figure.savefig(path, metadata={"Date": None})


def _plot_runs(axes: Axes, panel: Panel, per_step: Mapping[str, float]) -> None:
    for name, x_per_step in per_step.items():
        run = panel.runs[name]
        xs, losses = [steps * x_per_step for steps, _ in run["curve"]], [loss for _, loss in run["curve"]]
        label = f"{name}: {run['loss']:.3f} held out"
        axes.plot(xs, losses, color=COLORS[name], marker="o", markersize=3, label=label)
    axes.spines[["top", "right"]].set_visible(False)


def _plot_compressors(axes: Axes, losses: Mapping[str, float]) -> None:
    lines: dict[float, list[str]] = {}  # Compressors with nearly equal losses share a line.
    for name, loss in sorted(losses.items(), key=lambda item: item[1]):
        line_loss = next((other for other in lines if abs(other - loss) < LABEL_HEIGHT_NATS), loss)
        lines.setdefault(line_loss, []).append(name)
    for loss, names in lines.items():
        axes.axhline(loss, color="#999999", linewidth=0.8, linestyle=":")
        label = f"{', '.join(names)}, held out"
        axes.annotate(label, (0.01, loss), xycoords=("axes fraction", "data"), color="#666666", fontsize=8, va="bottom")
