"""How losses fall while models train, as a picture: for each text by bytes and by time."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from benchmarks.model.support.training import BATCH, TOKENS

if TYPE_CHECKING:
    from matplotlib.axes import Axes

COLOURS = {"nano": "#c2410c", "transformer": "#2a6fc9", "lstm": "#16916a"}
MB = 1e6
HIGHEST = 2.2
"""Above that every model is only beginning."""


LINE_NATS = 0.05
"""As high as a line of text."""


class Panel(NamedTuple):
    """Of one text: the runs of some models, and what compressors come to, in nats per byte."""

    runs: Mapping[str, Mapping[str, Any]]
    compressors: Mapping[str, float]
    time_ratio: float
    """A step of `nano` over one of the transformer."""


def draw(panels: Mapping[str, Panel], path: Path) -> None:
    """Mean training losses, a row for each panel: against the text that was read, and against the time that took."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(11.2, 3.0 * len(panels)), layout="constrained")
    rows = figure.subplots(len(panels), 2, sharey="row", squeeze=False)
    for (by_text, by_time), (text, panel) in zip(rows, panels.items(), strict=True):
        _curves(by_text, panel, dict.fromkeys(panel.runs, BATCH * TOKENS / MB))
        _curves(by_time, panel, {"transformer": 1.0, "nano": panel.time_ratio})
        _compressors(by_text, panel.compressors)
        by_text.set(title=text, xlabel="text read, MB", ylabel="training loss, nats per byte", ylim=(None, HIGHEST))
        by_text.legend(frameon=False)
        by_time.set(xlabel="time, in steps of the transformer")
        bits = by_time.secondary_yaxis("right", (lambda nats: nats / math.log(2), lambda bits: bits * math.log(2)))
        bits.set_ylabel("bits per byte")
    figure.savefig(path, metadata={"Date": None})


def _curves(axes: Axes, panel: Panel, per_step: Mapping[str, float]) -> None:
    for name, length in per_step.items():
        run = panel.runs[name]
        places, losses = [steps * length for steps, _ in run["curve"]], [loss for _, loss in run["curve"]]
        label = f"{name}: {run['loss']:.3f} held out"
        axes.plot(places, losses, color=COLOURS[name], marker="o", markersize=3, label=label)
    axes.spines[["top", "right"]].set_visible(False)


def _compressors(axes: Axes, losses: Mapping[str, float]) -> None:
    lines: dict[float, list[str]] = {}  # names of those that are too near to each other for lines of their own
    for name, loss in sorted(losses.items(), key=lambda item: item[1]):
        near = next((other for other in lines if abs(other - loss) < LINE_NATS), loss)
        lines.setdefault(near, []).append(name)
    for loss, names in lines.items():
        axes.axhline(loss, color="#999999", linewidth=0.8, linestyle=":")
        label = f"{', '.join(names)}, held out"
        axes.annotate(label, (0.01, loss), xycoords=("axes fraction", "data"), color="#666666", fontsize=8, va="bottom")
