"""Draw a spike raster in the terminal for `spikemesh generate --watch`.

Each line of the raster shows one token, and the spikes that each *population* (layer of neurons) fired for that token.
A spike, or *event*, has an integer size. If the model has a *copy head*, which raises the logits of recent tokens, the
line also shows the *copy source*: the earlier occurrence of the token that has contributed most.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rich.cells import cell_len, set_cell_size

from spikemesh.lm.inference.shading import NUM_SHADES, shade_events, spread_indices
from spikemesh.lm.inference.watch import SpikeTrace

BLOCKS = " ░▓█"
ASCII = " .o#"
"""The glyphs for silence and for the three shades of an event, in Unicode and in ASCII."""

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
    tokens = [_escape_token(token, plain=plain) for token in trace.tokens]
    token_width = min(max(map(cell_len, tokens)), int(columns * MAX_TOKEN_SHARE))
    token_width = max(token_width, len(END_OF_TEXT_LABEL))
    indent = token_width + 1
    available = columns - indent - (0 if trace.copy_sources is None else COPY_COLUMNS)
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
    copy_title = "" if trace.copy_sources is None else " copied from"
    rates = [f"{trace.rates[name]:.2f}".ljust(len(rows[0])) for name, rows in rasters.items()]
    yield (" " * indent + " ".join(titles) + copy_title).rstrip()
    yield ("rate".ljust(indent) + " ".join(rates)).rstrip()
    num_prompt_tokens = trace.num_prompt_tokens
    for position, token in enumerate(tokens):
        if position == num_prompt_tokens:
            yield "generated text starts here"
        line = " ".join([set_cell_size(token, token_width), *(rows[position] for rows in rasters.values())])
        yield (line + _format_copy_source(trace, position)).rstrip()
    if len(names) < len(all_names):
        yield f"{len(names)} of {len(all_names)} layers of neurons fit"


def _render_population(trace: SpikeTrace, name: str, columns: int, glyphs: str) -> Sequence[str]:
    """Return one row of glyphs per token, from the population's event sizes [tokens, neurons]."""
    levels = trace.spikes[name]
    if levels.shape[1] <= columns:
        shades = shade_events(levels)
    else:
        bins = trace.bin_spikes(name, columns)
        shades = (bins / (trace.rates[name] or 1.0)).round().clip(0, NUM_SHADES).astype(levels.dtype)
    return ["".join(glyphs[shade] for shade in row) for row in shades.tolist()]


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
