"""A watched model in a terminal: a line for each byte, in it the spikes of every population."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from spikemesh.inference.watch import Watched

BLOCKS, ASCII = " ░▓█", " .o#"
"""For 0 to 3 spikes."""

LABEL_COLUMNS = 5
MIN_COLUMNS = 4
"""Of a population. Where there are too many for that, those next to the output are shown."""
CONTEXT_BEFORE, CONTEXT_AFTER = 7, 4
"""Bytes shown around one that is recalled."""
COPY_COLUMNS = 10 + CONTEXT_BEFORE + CONTEXT_AFTER + 3


def render_raster(trace: Watched, columns: int, *, plain: bool) -> Iterator[str]:
    """The text from top to bottom, at most `columns` wide; `plain` for terminals that know few letters.

    A character is a neuron, or several where there are more than columns: it then tells how much they fire, in
    multiples of what their population does on average.
    """
    available = columns - LABEL_COLUMNS - (0 if trace.recalled is None else COPY_COLUMNS)
    names = [*trace.spikes][-max(1, available // (MIN_COLUMNS + 1)) :]
    width = max(MIN_COLUMNS, available // len(names) - 1)
    rasters = {name: _render_population(trace, name, width, ASCII if plain else BLOCKS) for name in names}
    titles = [name.removeprefix("blocks.")[:width].ljust(len(rows[0])) for name, rows in rasters.items()]
    copy_title = "" if trace.recalled is None else " recalled"
    rates = [f"{trace.rates[name]:.2f}".ljust(len(rows[0])) for name, rows in rasters.items()]
    yield (" " * LABEL_COLUMNS + " ".join(titles) + copy_title).rstrip()
    yield ("rate".ljust(LABEL_COLUMNS) + " ".join(rates)).rstrip()
    for position, byte in enumerate(trace.text):
        if position == trace.num_given:
            yield "from here on, the model writes"
        line = _escape_byte(byte).ljust(LABEL_COLUMNS) + " ".join(rows[position] for rows in rasters.values())
        yield (line + _format_copy_source(trace, position)).rstrip()


def _render_population(trace: Watched, name: str, columns: int, glyphs: str) -> Sequence[str]:
    """A string for each byte."""
    bins = trace.binned(name, columns)
    is_single = bins.shape[1] == trace.spikes[name].shape[1]
    unit = 1.0 if is_single else trace.rates[name] or 1.0
    return ["".join(glyphs[min(3, round(spikes / unit))] for spikes in row) for row in bins.tolist()]


def _format_copy_source(trace: Watched, position: int) -> str:
    """12 %  31 elf.na[m]e ="""
    for source, weight in trace.most_recalled(position, 1):
        before = "".join(map(_to_char, trace.text[max(0, source - CONTEXT_BEFORE) : source]))
        after = "".join(map(_to_char, trace.text[source + 1 : min(position, source + 1 + CONTEXT_AFTER)]))
        return f" {100 * weight:3.0f} % {source:3} {before:>{CONTEXT_BEFORE}}[{_to_char(trace.text[source])}]{after}"
    return ""


def _escape_byte(byte: int) -> str:
    r"""As in Python's source: a, \n, \xc3."""
    return repr(chr(byte))[1:-1] if byte < 127 else f"\\x{byte:02x}"


def _to_char(byte: int) -> str:
    """One column wide."""
    return chr(byte) if 32 <= byte < 127 else "."


def format_legend(*, plain: bool) -> str:
    """What the characters mean."""
    glyphs = ASCII if plain else BLOCKS
    return f"{glyphs[1:]} are 1, 2 and 3 spikes; where neurons share a column, so many times the rate."
