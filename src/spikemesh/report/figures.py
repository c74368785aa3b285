"""Render matplotlib figures as SVG that follows the report page's light or dark theme (see `style.py`).

Matplotlib does not accept CSS variables as colors. Figures are therefore drawn with the placeholder colors below, which
are then replaced with CSS variables in the SVG text.
"""

from __future__ import annotations

import io
import re
from typing import Any

from matplotlib.figure import Figure

COLORS = {
    "ink": "#0a0b01",
    "muted": "#0a0b02",
    "line": "#0a0b03",
    "accent": "#0a0b04",
    "paper": "#0a0b05",
    "bad": "#0a0b06",
}
SERIES = tuple(f"#0a0b1{number}" for number in range(8))
"""Placeholder colors for a plot's curves. They become the CSS variables `--series-0` to `--series-7`."""


def make_figure_style(key: str) -> Any:  # A precise type would have to list matplotlib's 300 parameter names.
    """Return the rcParams for all figures. `key` seeds the SVG element IDs, so that the IDs are reproducible."""
    ink, muted, line = COLORS["ink"], COLORS["muted"], COLORS["line"]
    return {
        "svg.fonttype": "none",
        "svg.hashsalt": key,
        "text.parse_math": False,
        "text.color": ink,
        "font.size": 11,
        "axes.edgecolor": line,
        "axes.labelcolor": muted,
        "axes.spines.top": False,
        "axes.spines.right": False,
        "axes.grid": True,
        "axes.axisbelow": True,
        "grid.color": line,
        "grid.linewidth": 0.7,
        "xtick.color": line,
        "ytick.color": line,
        "xtick.labelcolor": muted,
        "ytick.labelcolor": muted,
        "lines.linewidth": 1.7,
        "lines.solid_capstyle": "round",
    }


def render_inline_svg(figure: Figure, key: str) -> str:
    """Render an `<svg>` element for embedding in HTML.

    The IDs inside the SVG are prefixed with `key`, so that they do not clash with the IDs of other figures on the page.
    """
    buffer = io.StringIO()
    no_metadata = dict.fromkeys(("Date", "Creator", "Format", "Type"))
    figure.savefig(buffer, format="svg", transparent=True, metadata=no_metadata)
    svg = buffer.getvalue()
    svg = svg[svg.index("<svg") :]
    svg = re.sub(r"<metadata>.*?</metadata>|<style.*?</style>", "", svg, flags=re.DOTALL)
    svg = re.sub(r' (width|height)="[\d.]+pt"', "", svg, count=2)
    svg = re.sub(r'( id="|url\(#|href="#)', rf"\g<1>{key}-", svg)
    for name, color in COLORS.items():
        svg = svg.replace(color, f"var(--{name})")
    for index, color in enumerate(SERIES):
        svg = svg.replace(color, f"var(--series-{index})")
    return svg.replace("<svg ", '<svg aria-hidden="true" focusable="false" ', 1)
