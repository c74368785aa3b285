"""Draw a spike raster in the terminal for `spikemesh generate --watch`.

Each line of the raster shows one byte of text, and the spikes that each *population* (layer of neurons) fired for that
byte. A spike, or *event*, has an integer size. If the model has a *copy head*, which predicts a byte by attending to
earlier ones, the line also shows the *copy source*: the earlier byte that got the most attention.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from spikemesh.lm.inference.shading import NUM_SHADES, shade_events, spread_indices
from spikemesh.lm.inference.watch import SpikeTrace

BLOCKS = " ░▓█"
ASCII = " .o#"
"""The glyphs for silence and for the three shades of an event, in Unicode and in ASCII."""

LABEL_COLUMNS = 5
NAME_COLUMNS = 3
"""The minimum width of a population after its block's number, as in `12.hi`.

If not all populations fit, evenly spaced ones are shown.
"""
CONTEXT_BEFORE = 7
CONTEXT_AFTER = 4
"""The number of bytes of text that are shown before and after a copy source."""
COPY_COLUMNS = 10 + CONTEXT_BEFORE + CONTEXT_AFTER + 3
"""The share of attention and the position take about 10 columns, and the source byte in its brackets takes 3."""


def render_raster(trace: SpikeTrace, columns: int, *, plain: bool) -> Iterator[str]:
    """Yield the lines of the raster.

    Normally each character shows the size of one neuron's event. If a population has too many neurons for that, each
    character stands for a group of neurons. The three shades then mean that the group fired at 1, 2 and 3 times
    the population's mean rate.

    Args:
        trace: The recorded spikes.
        columns: The maximum line width.
        plain: Whether to use only ASCII glyphs.
    """
    available = columns - LABEL_COLUMNS - (0 if trace.copy_logits is None else COPY_COLUMNS)
    all_names = list(trace.spikes)
    num_digits = len(str(len(all_names) // 2))  # A block has two populations.
    min_width = num_digits + NAME_COLUMNS
    num_fitting = max(1, available // (min_width + 1))
    names = [all_names[index] for index in spread_indices(len(all_names), num_fitting)]
    width = max(min_width, available // len(names) - 1)
    labels = {name: name.removeprefix("blocks.")[:width] for name in names}
    rasters = {}
    for name, label in labels.items():
        rows = _render_population(trace, name, width, ASCII if plain else BLOCKS)
        rasters[name] = [row.ljust(len(label)) for row in rows]
    titles = [labels[name].ljust(len(rows[0])) for name, rows in rasters.items()]
    copy_title = "" if trace.copy_logits is None else " copied from"
    rates = [f"{trace.rates[name]:.2f}".ljust(len(rows[0])) for name, rows in rasters.items()]
    yield (" " * LABEL_COLUMNS + " ".join(titles) + copy_title).rstrip()
    yield ("rate".ljust(LABEL_COLUMNS) + " ".join(rates)).rstrip()
    for position, byte in enumerate(trace.text):
        if position == trace.prompt_length:
            yield "generated text starts here"
        line = _escape_byte(byte).ljust(LABEL_COLUMNS) + " ".join(rows[position] for rows in rasters.values())
        yield (line + _format_copy_source(trace, position)).rstrip()
    if len(names) < len(all_names):
        yield f"{len(names)} of {len(all_names)} layers of neurons fit"


def _render_population(trace: SpikeTrace, name: str, columns: int, glyphs: str) -> Sequence[str]:
    """Return one row of glyphs per byte of text, from the population's event sizes [bytes, neurons]."""
    levels = trace.spikes[name]
    if levels.shape[1] <= columns:
        shades = shade_events(levels)
    else:
        bins = trace.bin_spikes(name, columns)
        shades = (bins / (trace.rates[name] or 1.0)).round().clip(0, NUM_SHADES).astype(levels.dtype)
    return ["".join(glyphs[shade] for shade in row) for row in shades.tolist()]


def _format_copy_source(trace: SpikeTrace, position: int) -> str:
    """Format the copy source of the byte at `position`, or return "" if there is none.

    In `12 %  31 elf.na[m]e =`, the source is the `m` at position 31, and that byte got 12 % of the attention.
    """
    for source, weight in trace.top_copy_sources(position, 1):
        before = "".join(map(_to_char, trace.text[max(0, source - CONTEXT_BEFORE) : source]))
        after = "".join(map(_to_char, trace.text[source + 1 : min(position, source + 1 + CONTEXT_AFTER)]))
        return f" {100 * weight:3.0f} % {source:3} {before:>{CONTEXT_BEFORE}}[{_to_char(trace.text[source])}]{after}"
    return ""


def _escape_byte(byte: int) -> str:
    r"""Escape a byte as in a Python literal: a, \n, \xc3."""
    return repr(chr(byte))[1:-1] if byte < 127 else f"\\x{byte:02x}"


def _to_char(byte: int) -> str:
    """Return the byte as a printable ASCII character, or a dot."""
    return chr(byte) if 32 <= byte < 127 else "."
