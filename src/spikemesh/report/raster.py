"""A watched model in a terminal: a line for each byte, in it the spikes of every population."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from spikemesh.inference.watch import Watched

BLOCKS, ASCII = " ░▓█", " .o#"
"""For 0 to 3 spikes."""

LABEL_COLUMNS = 5
MIN_COLUMNS = 4
"""Of a population. Where there are too many for that, those next to the output are shown."""
BEFORE, AFTER = 7, 4
"""Bytes shown around one that is recalled."""
RECALL_COLUMNS = 10 + BEFORE + AFTER + 3


def raster_lines(watched: Watched, columns: int, *, plain: bool) -> Iterator[str]:
    """The text from top to bottom, at most `columns` wide; `plain` for terminals that know few letters.

    A character is a neuron, or several where there are more than columns: it then tells how much they fire, in
    multiples of what their population does on average.
    """
    left = columns - LABEL_COLUMNS - (0 if watched.recalled is None else RECALL_COLUMNS)
    shown = [*watched.spikes][-max(1, left // (MIN_COLUMNS + 1)) :]
    width = max(MIN_COLUMNS, left // len(shown) - 1)
    rasters = {name: _letters(watched, name, width, ASCII if plain else BLOCKS) for name in shown}
    titles = [name.removeprefix("blocks.")[:width].ljust(len(rows[0])) for name, rows in rasters.items()]
    recalled = "" if watched.recalled is None else " recalled"
    rates = [f"{watched.rates[name]:.2f}".ljust(len(rows[0])) for name, rows in rasters.items()]
    yield (" " * LABEL_COLUMNS + " ".join(titles) + recalled).rstrip()
    yield ("rate".ljust(LABEL_COLUMNS) + " ".join(rates)).rstrip()
    for position, byte in enumerate(watched.text):
        if position == watched.num_given:
            yield "from here on, the model writes"
        line = _label(byte).ljust(LABEL_COLUMNS) + " ".join(rows[position] for rows in rasters.values())
        yield (line + _recalled(watched, position)).rstrip()


def _letters(watched: Watched, name: str, columns: int, letters: str) -> Sequence[str]:
    """A string for each byte."""
    bins = watched.binned(name, columns)
    is_single = bins.shape[1] == watched.spikes[name].shape[1]
    unit = 1.0 if is_single else watched.rates[name] or 1.0
    return ["".join(letters[min(3, round(spikes / unit))] for spikes in row) for row in bins.tolist()]


def _recalled(watched: Watched, position: int) -> str:
    """12 %  31 elf.na[m]e ="""
    for place, share in watched.most_recalled(position, 1):
        before = "".join(map(_letter, watched.text[max(0, place - BEFORE) : place]))
        after = "".join(map(_letter, watched.text[place + 1 : min(position, place + 1 + AFTER)]))
        return f" {100 * share:3.0f} % {place:3} {before:>{BEFORE}}[{_letter(watched.text[place])}]{after}"
    return ""


def _label(byte: int) -> str:
    r"""As in Python's source: a, \n, \xc3."""
    return repr(chr(byte))[1:-1] if byte < 127 else f"\\x{byte:02x}"


def _letter(byte: int) -> str:
    """One column wide."""
    return chr(byte) if 32 <= byte < 127 else "."


def legend(*, plain: bool) -> str:
    """What the characters mean."""
    letters = ASCII if plain else BLOCKS
    return f"{letters[1:]} are 1, 2 and 3 spikes; where neurons share a column, so many times the rate."
