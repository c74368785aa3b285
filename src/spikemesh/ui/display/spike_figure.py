"""Draw the figure of `spikemesh generate --watch` as SVG or PNG.

The figure shows a language model's spikes on a piece of text, which runs from left to right. Below the text is a spike
raster for each of up to `MAX_POPULATIONS` evenly spaced layers of neurons. If the model has a copy head, an arc above
the text links a token to the earlier occurrence that has contributed most.

All lengths are in points (72 per inch, where CSS has 96 pixels), measured from the top left corner.
"""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import PathPatch, Rectangle
from matplotlib.path import Path

from spikemesh.models.spiking.inference.shading import shade_events, spread_indices
from spikemesh.models.spiking.inference.watch import SpikeTrace

FORMATS = (".svg", ".png")
"""The supported file suffixes."""

MARGIN = 16.0
LABEL_WIDTH = 106.0
RATE_WIDTH = 52.0
BYTE_WIDTH = 6.6
FONT_SIZE = 10.5
"""The width of one printed byte, and its font size."""
TOKEN_GAP = 3.0
"""Each token has a column as wide as its bytes. This is the space between two columns."""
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
MIN_ARC_SHARE = 0.2
"""An arc is drawn only if a token owes at least this share of its odds to the copy head."""
SHADES = (0.35, 0.65, 1.0)
"""The opacity of the mark for a small, a medium and a large event."""
TITLE = "The spikes of a spiking language model as it reads a prompt and continues it"
WHITESPACE_GLYPHS = {" ": "·", "\t": "→", "\n": "↵"}
OTHER_BYTE_GLYPH = "□"
"""Stands for each byte of a control character, or of a character beyond ASCII, which the font may lack."""
END_OF_TEXT_GLYPH = "¶"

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
    """An arc from the source at `start` to the predicted token at `end`, with the copy head's `share` of its odds."""

    start: int
    end: int
    share: float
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
    # Each raster shows every `step`-th neuron. `trace.spikes[name]` has the shape [tokens, neurons].
    steps = {name: -(-trace.spikes[name].shape[1] // MAX_ROWS) for name in names}
    heights = {name: ROW_HEIGHT * len(range(0, trace.spikes[name].shape[1], step)) for name, step in steps.items()}
    edges = _get_column_edges(trace)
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
        axes.text(edges[-1] + 10, middle, f"{trace.rates[name]:.2f}", va="center")
        top += heights[name] + GAP
    return figure


def _get_width(trace: SpikeTrace) -> float:
    return _get_column_edges(trace)[-1] + RATE_WIDTH


def _get_column_edges(trace: SpikeTrace) -> list[float]:
    """Return the left edge of each token's column, and then the end of the last. A column ends with `TOKEN_GAP`."""
    widths = (BYTE_WIDTH * max(1, len(token)) + TOKEN_GAP for token in trace.tokens)
    return list(accumulate(widths, initial=MARGIN + LABEL_WIDTH))


def _get_column_centers(trace: SpikeTrace) -> list[float]:
    return [(left + right - TOKEN_GAP) / 2 for left, right in pairwise(_get_column_edges(trace))]


def _draw_text(axes: Axes, trace: SpikeTrace, y: float) -> None:
    """Draw each token on a faint box. The generated bytes are bold, even in a token that begins within the prompt."""
    edges = _get_column_edges(trace)
    offset = 0
    for token, (left, right) in zip(trace.tokens, pairwise(edges), strict=True):
        size = (right - TOKEN_GAP - left, FONT_SIZE + 3)
        axes.add_patch(Rectangle((left, y - FONT_SIZE), *size, facecolor=LIGHT["muted"], alpha=0.15, linewidth=0))
        if not token:
            _draw_glyph(axes, left, y, END_OF_TEXT_GLYPH, color="muted", is_bold=False)
        for index, byte in enumerate(token):
            is_visible = 32 < byte < 127  # ASCII without whitespace and control characters
            glyph = chr(byte) if is_visible else WHITESPACE_GLYPHS.get(chr(byte), OTHER_BYTE_GLYPH)
            color = "ink" if is_visible else "muted"
            is_generated = offset + index >= trace.prompt_length
            _draw_glyph(axes, left + BYTE_WIDTH * index, y, glyph, color=color, is_bold=is_generated)
        offset += len(token)
    axes.text(edges[-1] + 10, y, "rate", color=LIGHT["muted"], fontsize=9)


def _draw_glyph(axes: Axes, left: float, y: float, glyph: str, *, color: str, is_bold: bool) -> None:
    axes.text(
        left + BYTE_WIDTH / 2,
        y,
        glyph,
        ha="center",
        family="monospace",
        fontsize=FONT_SIZE,
        fontweight="bold" if is_bold else "normal",
        color=LIGHT[color],
    )


def _find_arcs(trace: SpikeTrace) -> Iterator[Arc]:
    """Yield an arc to each token from its source, unless the copy head has hardly helped."""
    for position, source in enumerate(trace.copy_sources or ()):
        if source is not None and source.share >= MIN_ARC_SHARE:
            span = (position - source.position) / len(trace.tokens)
            # An exponent below 1 keeps short arcs high enough to see.
            yield Arc(source.position, position, source.share, MAX_ARC_HEIGHT * span**0.6)


def _draw_arcs(axes: Axes, trace: SpikeTrace, arcs: Sequence[Arc], y: float) -> None:
    centers = _get_column_centers(trace)
    for arc in arcs:
        start = centers[arc.start]
        end = centers[arc.end]
        # A cubic Bézier curve reaches 3/4 of the height of its two control points.
        top = y - 4 / 3 * arc.height
        path = Path([(start, y), (start, top), (end, top), (end, y)], [Path.MOVETO, *[Path.CURVE4] * 3])
        axes.add_patch(PathPatch(path, fill=False, edgecolor=LIGHT["accent"], alpha=arc.share, linewidth=2 * arc.share))
    _draw_label(axes, y - 14, "copy head", "thicker: more help")


def _draw_spikes(axes: Axes, trace: SpikeTrace, name: str, step: int, top: float) -> None:
    """Draw the raster of the population `name`, showing every `step`-th neuron, downward from the y position `top`."""
    shades = shade_events(trace.spikes[name])[:, ::step]
    edges = _get_column_edges(trace)
    for shade, alpha in enumerate(SHADES, start=1):
        lines = [
            [(x, top + ROW_HEIGHT * (row + 0.5)) for x in (edges[position], edges[position + 1] - TOKEN_GAP)]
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
    x = MARGIN + LABEL_WIDTH - 12
    axes.text(x, y - 1, title, ha="right", va="bottom")
    axes.text(x, y + 1, subtitle, ha="right", va="top", fontsize=9, color=LIGHT["muted"])
