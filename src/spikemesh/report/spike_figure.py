"""A watched model as a picture: its text, arcs to what it recalled, and below a raster of each population.

Lengths are points, from the top left corner.
"""

from __future__ import annotations

import io
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import PathPatch
from matplotlib.path import Path

from spikemesh.inference.watch import Watched
from spikemesh.report.figures import COLOURS, figure_style, inline_svg
from spikemesh.report.style import THEME

FORMATS = (".svg", ".png")
"""What a picture can be, by the end of its file's name."""

MARGIN, LABELS, RATES = 16.0, 106.0, 52.0
COLUMN, LETTER = 7.4, 10.5
"""Width of a byte, and the size of its letter."""
MAX_ROWS, ROW = 40, 2.2
"""Neurons drawn of a population, evenly chosen, and the height of each."""
GAP = 17.0
MAX_ARC, LEAST_ARCS = 110.0, 26.0
"""The height of one over the whole text, and what all have together at least: two lines beside them."""
LEAST_SHARE = 0.05
"""What was recalled less is not drawn."""
SHADES = (0.35, 0.65, 1.0)
"""Of one, two and three spikes, where neurons burst."""
TITLE = "The neurons of a spiking language model while it read a text and went on with it"
SIGNS = {" ": "·", "\n": "↵"}

Colours = Mapping[str, str]


class Arc(NamedTuple):
    """Between two positions in the text."""

    start: int
    end: int
    share: float
    height: float


def picture(watched: Watched, form: str) -> bytes:
    """The file's bytes; `form` is one of `FORMATS`. An SVG follows light and dark, a PNG is light."""
    with matplotlib.rc_context(figure_style("watched")):
        if form == ".svg":
            return _standing_alone(_figure(watched, COLOURS)).encode()
        light = dict(reversed(re.findall(r"--([\w-]+): (#\w+)", THEME)))
        data = io.BytesIO()
        _figure(watched, light).savefig(data, format="png", dpi=200, facecolor=light["paper"])
        return data.getvalue()


def _standing_alone(figure: Figure) -> str:
    """With its own colours and paper, since nobody knows what it will lie on, and words for who cannot see it."""
    width, height = (72 * inches for inches in figure.get_size_inches())
    drawn = inline_svg(figure, "watched")
    inside = drawn[drawn.index(">") + 1 :]
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" xmlns:xlink="http://www.w3.org/1999/xlink" role="img" '
        f'width="{width:g}" height="{height:g}" viewBox="0 0 {width:g} {height:g}">\n<title>{TITLE}</title>\n'
        f'<style>{THEME}</style>\n<rect width="100%" height="100%" rx="8" style="fill: var(--paper)"/>{inside}'
    )


def _figure(watched: Watched, colours: Colours) -> Figure:
    steps = {name: -(-spikes.shape[1] // MAX_ROWS) for name, spikes in watched.spikes.items()}
    heights = {name: ROW * len(range(0, watched.spikes[name].shape[1], step)) for name, step in steps.items()}
    arcs = [*_arcs(watched)]
    line = MARGIN + LETTER + (2 + max(LEAST_ARCS, *(arc.height for arc in arcs)) if arcs else 0.0)
    width = _left(len(watched.text)) + RATES
    height = line + sum(GAP + one for one in heights.values()) + MARGIN
    figure = Figure(figsize=(width / 72, height / 72))
    axes = figure.add_axes((0, 0, 1, 1))
    axes.set_xlim(0, width)
    axes.set_ylim(height, 0)
    axes.axis("off")
    if arcs:
        _draw_recalled(axes, watched, arcs, line - LETTER - 2, colours)
    _draw_text(axes, watched, line, colours)
    top = line + GAP
    for name, step in steps.items():
        _draw_spikes(axes, watched, name, step, top, colours)
        _draw_labels(axes, watched, name, step, top + heights[name] / 2, colours)
        top += heights[name] + GAP
    return figure


def _left(position: int) -> float:
    """Where a byte's column begins."""
    return MARGIN + LABELS + COLUMN * position


def _draw_text(axes: Axes, watched: Watched, y: float, colours: Colours) -> None:
    for position, byte in enumerate(watched.text):
        sign = SIGNS.get(chr(byte)) or (None if 32 < byte < 127 else "·")
        axes.text(
            _left(position) + COLUMN / 2,
            y,
            sign or chr(byte),
            ha="center",
            family="monospace",
            fontsize=LETTER,
            fontweight="normal" if position < watched.num_given else "bold",
            color=colours["muted" if sign else "ink"],
        )
    axes.text(_left(len(watched.text)) + 10, y, "rate", color=colours["muted"], fontsize=9)


def _arcs(watched: Watched) -> Iterator[Arc]:
    """From the byte that was recalled most before each one came, where that was much of it."""
    for position in range(len(watched.text)):
        for place, share in watched.most_recalled(position, 1):
            if share >= LEAST_SHARE:
                yield Arc(place, position, share, MAX_ARC * ((position - place) / len(watched.text)) ** 0.6)


def _draw_recalled(axes: Axes, watched: Watched, arcs: Sequence[Arc], y: float, colours: Colours) -> None:
    for arc in arcs:
        start, end = (_left(position) + COLUMN / 2 for position in (arc.start, arc.end))
        top = y - 4 / 3 * arc.height
        path = Path([(start, y), (start, top), (end, top), (end, y)], [Path.MOVETO, *[Path.CURVE4] * 3])
        came = watched.text[arc.start] == watched.text[arc.end]
        colour, alpha = (colours["accent"], 0.9) if came else (colours["muted"], 0.3)
        axes.add_patch(
            PathPatch(
                path, fill=False, edgecolor=colour, alpha=alpha, linewidth=0.6 + 3 * arc.share, zorder=2 if came else 1
            )
        )
    _label(axes, y - 14, "recalled", "orange: it came again", colours)


def _draw_spikes(axes: Axes, watched: Watched, name: str, step: int, top: float, colours: Colours) -> None:
    spikes = watched.spikes[name][:, ::step]
    most = int(watched.spikes[name].max())
    for times in range(1, most + 1):
        lines = [
            [(_left(position) + shift, top + ROW * (row + 0.5)) for shift in (0.7, COLUMN - 0.7)]
            for position, row in zip(*(spikes == times).nonzero(), strict=True)
        ]
        if lines:
            path = Path([point for line in lines for point in line], [Path.MOVETO, Path.LINETO] * len(lines))
            shade = SHADES[times - 1] if most > 1 else 1.0
            axes.add_patch(
                PathPatch(
                    path, fill=False, edgecolor=colours["ink"], linewidth=0.75 * ROW, capstyle="butt", alpha=shade
                )
            )


def _draw_labels(axes: Axes, watched: Watched, name: str, step: int, y: float, colours: Colours) -> None:
    size = watched.spikes[name].shape[1]
    drawn = f"{len(range(0, size, step))} of " if step > 1 else ""
    _label(axes, y, name.removeprefix("blocks."), f"{drawn}{size:,} neurons", colours)
    axes.text(_left(len(watched.text)) + 10, y, f"{watched.rates[name]:.2f}", va="center")


def _label(axes: Axes, y: float, title: str, about: str, colours: Colours) -> None:
    axes.text(_left(0) - 12, y - 1, title, ha="right", va="bottom")
    axes.text(_left(0) - 12, y + 1, about, ha="right", va="top", fontsize=9, color=colours["muted"])
