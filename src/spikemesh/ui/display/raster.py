"""Draw a spike raster in the terminal for `spikemesh generate --watch`.

Each line shows one token, with a mark for each neuron that fired for it. As in the playground, these are evenly spaced
neurons of evenly spaced layers. If the model has a copy head, the line also shows the *copy source*: the earlier
occurrence of the token that has contributed most.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Sequence

from rich.cells import cell_len, set_cell_size

from spikemesh.models.spiking.inference.shading import spread_indices
from spikemesh.models.spiking.inference.watch import SpikeTrace

BRAILLE = "".join(chr(0x2800 + dots) for dots in range(256))
"""The glyphs for eight neurons. Bit i of the index says whether neuron i fired, and Unicode gives each bit a dot."""
ASCII = ".|"
"""The glyphs for one neuron."""

END_OF_TEXT_LABEL = "<eot>"
MAX_TOKEN_SHARE = 1 / 7
"""The tokens take at most this share of a line's width. Longer ones are cut."""
NAME_COLUMNS = 3
"""The minimum width of a population after its block's number, as in `12.hi`.

If not all populations fit, evenly spaced ones are shown.
"""
SOURCE_COLUMNS = 14
"""The width of a copy source in its brackets, together with the text before it."""
COPY_COLUMNS = 11 + SOURCE_COLUMNS
"""The copy head's share and the position take 11 columns."""
MIN_COLUMNS_WITH_SOURCES = 72
"""A narrower terminal omits the copy sources, which would leave little room for spikes."""


def render_raster(trace: SpikeTrace, columns: int, *, plain: bool) -> Iterator[str]:
    """Yield the lines of the raster, and then a legend.

    Args:
        trace: The recorded spikes.
        columns: The maximum line width.
        plain: Whether to use only ASCII glyphs.
    """
    tokens = [_escape_token(token, plain=plain) for token in trace.tokens]
    token_width = min(max(map(cell_len, tokens)), int(columns * MAX_TOKEN_SHARE))
    token_width = max(token_width, len(END_OF_TEXT_LABEL))
    shows_sources = trace.copy_sources is not None and columns >= MIN_COLUMNS_WITH_SOURCES
    available = columns - token_width - (COPY_COLUMNS if shows_sources else 0)

    # Each population takes `width` columns, and a blank before them.
    all_names = list(trace.spikes)
    num_digits = len(str(len(all_names) // 2))  # A block has two populations.
    min_width = num_digits + NAME_COLUMNS
    num_fitting = max(1, available // (min_width + 1))
    names = [all_names[index] for index in spread_indices(len(all_names), num_fitting)]
    width = max(min_width, available // len(names) - 1)

    def format_line(label: str, cells: Sequence[str], end: str = "") -> str:
        padded = [cell[:width].ljust(width) for cell in cells]
        return (" ".join([set_cell_size(label, token_width), *padded]) + end).rstrip()

    glyphs = ASCII if plain else BRAILLE
    rasters = []
    num_shown = 0
    for name in names:
        spikes = trace.spikes[name]
        neurons = spread_indices(spikes.shape[1], width * _count_neurons_per_glyph(glyphs))
        rasters.append([_render_spikes(events, glyphs) for events in spikes[:, neurons].tolist()])
        num_shown += len(neurons)

    titles = [name.removeprefix("blocks.") for name in names]
    yield format_line("", titles, " copied from" if shows_sources else "")
    yield format_line("rate", [f"{trace.rates[name]:.2f}" for name in names])
    num_prompt_tokens = trace.num_prompt_tokens
    for position, token in enumerate(tokens):
        if position == num_prompt_tokens:
            yield "generated text starts here"
        source = _format_copy_source(trace, position) if shows_sources else ""
        yield format_line(token, [rows[position] for rows in rasters], source)

    num_neurons = sum(spikes.shape[1] for spikes in trace.spikes.values())
    legend = (
        f"Each {ASCII[1] if plain else 'dot'} is a spike. You see {num_shown:,} of {num_neurons:,} neurons, "
        f"from {len(names)} of {len(all_names)} layers."
    )
    yield ""
    yield from textwrap.wrap(legend, columns)


def _count_neurons_per_glyph(glyphs: str) -> int:
    return len(glyphs).bit_length() - 1


def _render_spikes(events: Sequence[int], glyphs: str) -> str:
    """Return the glyphs for one token's events, which are 0 for a silent neuron."""
    group_size = _count_neurons_per_glyph(glyphs)
    row = ""
    for start in range(0, len(events), group_size):
        group = events[start : start + group_size]
        row += glyphs[sum(1 << bit for bit, event in enumerate(group) if event)]
    return row


def _format_copy_source(trace: SpikeTrace, position: int) -> str:
    """Format the copy source of the token at `position`, or return "" if there is none.

    In `92 %  31 in self[.name]`, the source is at position 31, and the token owes 92 % of its odds to the copy head.
    """
    source = trace.copy_sources[position] if trace.copy_sources else None
    if source is None:
        return ""
    before = b"".join(trace.tokens[: source.position])
    excerpt = before + b"[" + trace.tokens[source.position][: SOURCE_COLUMNS - 2] + b"]"
    text = "".join(map(_to_char, excerpt[-SOURCE_COLUMNS:]))
    return f" {100 * source.share:3.0f} % {source.position:3} {text:>{SOURCE_COLUMNS}}"


def _escape_token(token: bytes, *, plain: bool) -> str:
    r"""Show blanks as dots unless `plain` is set, and escape what cannot be printed as Python does: ·the, \n, \xc3."""
    if not token:
        return END_OF_TEXT_LABEL
    text = token.decode("ascii" if plain else "utf-8", errors="backslashreplace")
    escaped = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
    return escaped if plain else escaped.replace(" ", "·")


def _to_char(byte: int) -> str:
    """Return the byte as a printable ASCII character, or a dot."""
    return chr(byte) if 32 <= byte < 127 else "."
