"""Draw the figure of `spikemesh generate --watch` as SVG or PNG.

The figure shows a language model's spikes on a piece of text, which runs from left to right. Below the text is a spike
raster for each of up to `MAX_POPULATIONS` evenly spaced *populations* (layers of neurons). If the model has a *copy
head*, which predicts a byte by attending to earlier ones, an arc above the text links each byte to its *source*: the
earlier byte that got the most attention.

All lengths are in points (72 per inch, where CSS has 96 pixels), measured from the top left corner.
"""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import PathPatch
from matplotlib.path import Path

from spikemesh.lm.inference.shading import shade_events, spread_indices
from spikemesh.lm.inference.watch import SpikeTrace

FORMATS = (".svg", ".png")
"""The supported file suffixes."""

MARGIN = 16.0
LABEL_WIDTH = 106.0
RATE_WIDTH = 52.0
COLUMN_WIDTH = 7.4
FONT_SIZE = 10.5
"""The width of one byte's column, and the font size in which the byte is printed."""
MAX_POPULATIONS = 12
MAX_ROWS = 40
ROW_HEIGHT = 2.2
"""A raster shows at most `MAX_ROWS` evenly spaced neurons. Each shown neuron gets a row of height `ROW_HEIGHT`."""
GAP = 17.0
MAX_ARC_HEIGHT = 110.0
MIN_ARC_AREA_HEIGHT = 26.0
"""`MAX_ARC_HEIGHT` is the height of an arc that spans the whole text. Shorter arcs are lower.

The area above the text is at least `MIN_ARC_AREA_HEIGHT` high, so that the "copy head" label fits beside the arcs.
"""
MIN_ARC_WEIGHT = 0.05
"""An arc is drawn only if its source got at least this share of the copy head's attention."""
SHADES = (0.35, 0.65, 1.0)
"""The opacity of the mark for a small, a medium and a large event."""
TITLE = "The spikes of a spiking language model as it reads a prompt and continues it"
WHITESPACE_GLYPHS = {" ": "·", "\n": "↵"}

LIGHT = {"paper": "#fbfaf7", "ink": "#1e1d1a", "muted": "#66645e", "accent": "#c2410c"}
DARK = {"paper": "#161618", "ink": "#ecebe7", "muted": "#a3a19a", "accent": "#ff8a4c"}
STYLE: Any = {  # A precise type would have to list matplotlib's 300 parameter names.
    "svg.fonttype": "none",
    "svg.hashsalt": "spikes",  # This makes the element IDs reproducible.
    "text.parse_math": False,
    "text.color": LIGHT["ink"],
    "font.size": 11,
}
PNG_DPI = 200


class Arc(NamedTuple):
    """An arc from the source at `start` to the predicted byte at `end`. `weight` is the source's share of attention."""

    start: int
    end: int
    weight: float
    height: float


class SpikeFigure:
    """A figure of a model's spikes on a piece of text. As the result of a notebook cell, it is shown inline.

    Args:
        trace: The result of `spikemesh.watch`.

    Example:
        >>> import spikemesh
        >>> figure = spikemesh.SpikeFigure(spikemesh.watch("runs/mine", "def "))
        >>> figure.render(".svg")[:4]
        b'<svg'
    """

    def __init__(self, trace: SpikeTrace) -> None:
        self._trace = trace

    def __repr__(self) -> str:
        return f"SpikeFigure({self._trace!r})"

    def render(self, suffix: str) -> bytes:
        """Return the contents of an image file.

        Args:
            suffix: `".svg"`, which follows the viewer's light or dark theme, or `".png"`, which is always light.

        Raises:
            ValueError: If `suffix` is neither.
        """
        if suffix not in FORMATS:
            raise ValueError(f"suffix must be '.svg' or '.png', got {suffix!r}")
        with matplotlib.rc_context(STYLE):
            figure = _build_figure(self._trace)
            data = io.BytesIO()
            if suffix == ".png":
                figure.savefig(data, format="png", dpi=PNG_DPI, facecolor=LIGHT["paper"])
                return data.getvalue()
            metadata = {"Title": TITLE, **dict.fromkeys(("Date", "Creator", "Format", "Type"))}
            figure.savefig(data, format="svg", facecolor=LIGHT["paper"], metadata=metadata)
        return _add_dark_theme(data.getvalue().decode()).encode()

    def _repr_png_(self) -> tuple[bytes, dict[str, int]]:
        """Return the image for Jupyter, and its width on screen in CSS pixels."""
        return self.render(".png"), {"width": round(_get_width(self._trace) * 96 / 72)}


def _add_dark_theme(svg: str) -> str:
    """Replace the light colors with CSS variables, which matplotlib cannot draw with, and define both themes."""
    svg = svg[svg.index("<svg") :].replace("<svg ", '<svg role="img" ', 1)
    for name, color in LIGHT.items():
        svg = svg.replace(f": {color}", f": var(--{name})")
    light, dark = ("; ".join(f"--{name}: {color}" for name, color in theme.items()) for theme in (LIGHT, DARK))
    css = f":root {{ {light} }} @media (prefers-color-scheme: dark) {{ :root {{ {dark} }} }}"
    return svg.replace("</svg>", f"<style>{css}</style>\n</svg>")


def _build_figure(trace: SpikeTrace) -> Figure:
    all_names = list(trace.spikes)
    names = [all_names[index] for index in spread_indices(len(all_names), MAX_POPULATIONS)]
    # Each raster shows every `step`-th neuron. `trace.spikes[name]` has the shape [bytes, neurons].
    steps = {name: -(-trace.spikes[name].shape[1] // MAX_ROWS) for name in names}
    heights = {name: ROW_HEIGHT * len(range(0, trace.spikes[name].shape[1], step)) for name, step in steps.items()}
    arcs = [*_find_arcs(trace)]
    text_y = MARGIN + FONT_SIZE + (2 + max(MIN_ARC_AREA_HEIGHT, *(arc.height for arc in arcs)) if arcs else 0.0)
    width = _get_width(trace)
    height = text_y + sum(GAP + raster_height for raster_height in heights.values()) + MARGIN
    figure = Figure(figsize=(width / 72, height / 72))
    axes = figure.add_axes((0, 0, 1, 1))
    axes.set_xlim(0, width)
    axes.set_ylim(height, 0)
    axes.axis("off")
    if arcs:
        _draw_arcs(axes, trace, arcs, text_y - FONT_SIZE - 2)
    _draw_text(axes, trace, text_y)
    top = text_y + GAP
    for name, step in steps.items():
        _draw_spikes(axes, trace, name, step, top)
        # The population's name and size are on the left of its raster, and its spike rate is on the right.
        middle = top + heights[name] / 2
        size = trace.spikes[name].shape[1]
        prefix = f"{len(range(0, size, step))} of " if step > 1 else ""
        _draw_label(axes, middle, name.removeprefix("blocks."), f"{prefix}{size:,} neurons")
        axes.text(_get_column_x(len(trace.text)) + 10, middle, f"{trace.rates[name]:.2f}", va="center")
        top += heights[name] + GAP
    return figure


def _get_width(trace: SpikeTrace) -> float:
    return _get_column_x(len(trace.text)) + RATE_WIDTH


def _get_column_x(position: int) -> float:
    """Return the left edge of the column for the byte at `position`."""
    return MARGIN + LABEL_WIDTH + COLUMN_WIDTH * position


def _draw_text(axes: Axes, trace: SpikeTrace, y: float) -> None:
    for position, byte in enumerate(trace.text):
        is_visible = 32 < byte < 127  # ASCII without whitespace and control characters
        axes.text(
            _get_column_x(position) + COLUMN_WIDTH / 2,
            y,
            chr(byte) if is_visible else WHITESPACE_GLYPHS.get(chr(byte), "·"),
            ha="center",
            family="monospace",
            fontsize=FONT_SIZE,
            fontweight="normal" if position < trace.prompt_length else "bold",
            color=LIGHT["ink" if is_visible else "muted"],
        )
    axes.text(_get_column_x(len(trace.text)) + 10, y, "rate", color=LIGHT["muted"], fontsize=9)


def _find_arcs(trace: SpikeTrace) -> Iterator[Arc]:
    """Yield an arc to each position from its source, unless the source got too little attention."""
    for position in range(len(trace.text)):
        for source, weight in trace.top_copy_sources(position, 1):
            if weight >= MIN_ARC_WEIGHT:
                # An exponent below 1 keeps short arcs high enough to see.
                yield Arc(source, position, weight, MAX_ARC_HEIGHT * ((position - source) / len(trace.text)) ** 0.6)


def _draw_arcs(axes: Axes, trace: SpikeTrace, arcs: Sequence[Arc], y: float) -> None:
    for arc in arcs:
        start, end = (_get_column_x(position) + COLUMN_WIDTH / 2 for position in (arc.start, arc.end))
        # A cubic Bézier curve reaches 3/4 of the height of its two control points.
        top = y - 4 / 3 * arc.height
        path = Path([(start, y), (start, top), (end, top), (end, y)], [Path.MOVETO, *[Path.CURVE4] * 3])
        is_correct = trace.text[arc.start] == trace.text[arc.end]
        color, alpha = (LIGHT["accent"], 0.9) if is_correct else (LIGHT["muted"], 0.3)
        width = 0.6 + 3 * arc.weight
        zorder = 2 if is_correct else 1
        axes.add_patch(PathPatch(path, fill=False, edgecolor=color, alpha=alpha, linewidth=width, zorder=zorder))
    _draw_label(axes, y - 14, "copy head", "orange: correct copy")


def _draw_spikes(axes: Axes, trace: SpikeTrace, name: str, step: int, top: float) -> None:
    """Draw the raster of the population `name`, showing every `step`-th neuron, downward from the y position `top`."""
    shades = shade_events(trace.spikes[name])[:, ::step]
    for shade, alpha in enumerate(SHADES, start=1):
        lines = [
            [(_get_column_x(position) + shift, top + ROW_HEIGHT * (row + 0.5)) for shift in (0.7, COLUMN_WIDTH - 0.7)]
            for position, row in zip(*(shades == shade).nonzero(), strict=True)
        ]
        if lines:
            path = Path([point for line in lines for point in line], [Path.MOVETO, Path.LINETO] * len(lines))
            axes.add_patch(
                PathPatch(
                    path, fill=False, edgecolor=LIGHT["ink"], linewidth=0.75 * ROW_HEIGHT, capstyle="butt", alpha=alpha
                )
            )


def _draw_label(axes: Axes, y: float, title: str, subtitle: str) -> None:
    axes.text(_get_column_x(0) - 12, y - 1, title, ha="right", va="bottom")
    axes.text(_get_column_x(0) - 12, y + 1, subtitle, ha="right", va="top", fontsize=9, color=LIGHT["muted"])
