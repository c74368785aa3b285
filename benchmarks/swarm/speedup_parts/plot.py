"""Plot the committed speedups against the number of workers."""

from __future__ import annotations

import json
import re
import statistics
from pathlib import Path

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.common.report import RESULTS

PANELS = {
    "short": "spiking model, 20 rounds",
    "spiking": "spiking model, 240 rounds",
    "transformer": "transformer, 240 rounds",
}

SERIES = {
    "guests": {"label": "guests", "color": "#c2410c", "marker": "o"},
    "guests_late": {"label": "guests without fragments", "color": "#7e22ce", "marker": "v", "linestyle": ""},
    "members": {"label": "members", "color": "#2a6fc9", "marker": "s", "linestyle": ""},
    "cluster": {"label": "data-parallel cluster", "color": "#444444", "marker": "^", "linestyle": ""},
}

SEEDED_GUESTS = 32
"""If this swarm has been measured with several seeds, the plot shows their geometric mean."""

TICKS = [1, 2, 4, 8, 16, 32, 64]


def plot_speedups(path: Path) -> None:
    """Draw one panel for each of `PANELS`, from the results that are in benchmarks/results."""
    figure = Figure(figsize=(9, 3.5), layout="constrained")
    all_axes = figure.subplots(ncols=len(PANELS), sharey=True)
    for axes, (setup, title) in zip(all_axes, PANELS.items(), strict=True):
        axes.set_title(title, fontsize="medium")
        speedups = _read_speedups(setup)
        if seeds := _read_seeds(setup):
            speedups["guests"][SEEDED_GUESTS] = statistics.geometric_mean(seeds)
        _draw_panel(axes, speedups)
    all_axes[0].set_ylabel("speedup over one tuned AdamW worker")
    figure.legend(
        *all_axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=5, frameon=False, fontsize="small"
    )
    figure.savefig(path, metadata={"Date": None} if path.suffix == ".svg" else None)


def _read_speedups(setup: str) -> dict[str, dict[int, float]]:
    """Return the speedups of one setup, by the name of a series and then by the number of workers."""
    speedups: dict[str, dict[int, float]] = {series: {} for series in SERIES}
    for path in RESULTS.glob(f"speedup.{setup}*.json"):
        if path.stem.endswith(".crowd"):  # That run has fewer rounds than the others of its panel.
            continue
        for line in json.loads(path.read_text())["results"]:
            if match := re.fullmatch(r"(guests|members|cluster)(\d+)(_late|)\.speedup", line["name"]):
                speedups[match[1] + match[3]][int(match[2])] = line["value"]
    return speedups


def _read_seeds(setup: str) -> list[float]:
    """Return the speedup of each seed, or nothing if this setup has only one."""
    path = RESULTS / f"speedup.{setup}.seeds.json"
    if not path.exists():
        return []
    lines = json.loads(path.read_text())["results"]
    return [line["value"] for line in lines if re.fullmatch(r"seed\d+\.speedup", line["name"])]


def _draw_panel(axes: Axes, speedups: dict[str, dict[int, float]]) -> None:
    axes.plot(TICKS, TICKS, color="#999999", linewidth=0.8, linestyle=":", label="linear")
    for series, style in SERIES.items():
        if points := sorted(speedups[series].items()):
            axes.plot([workers for workers, _ in points], [speedup for _, speedup in points], **style)
    for series, offset in (("guests", (6, -4)), ("guests_late", (4, -12))):
        color = SERIES[series]["color"]
        for workers, speedup in speedups[series].items():
            axes.annotate(f"{speedup:.1f}", (workers, speedup), offset, textcoords="offset points", color=color)
    axes.set(xlabel="workers", xscale="log", yscale="log", xlim=(0.8, 100), ylim=(0.5, 70))
    axes.set_xticks(TICKS, map(str, TICKS))
    axes.set_yticks(TICKS, map(str, TICKS))
    axes.minorticks_off()
    axes.spines[["top", "right"]].set_visible(False)
