"""Helpers with which subcommands print names, lists, tables and JSON.

Names come from files and peers, and can contain control characters that a terminal would execute. They are therefore
escaped before they are printed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path

from spikemesh.utils.files.hub import shorten_cache_paths
from spikemesh.utils.files.json_output import encode_json
from spikemesh.utils.system.terminal import quote_argument

MAX_LISTED = 5


def escape_name(name: str | Path) -> str:
    """Escape control characters and other unprintable ones, and shorten Hugging Face cache paths to model names."""
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in shorten_cache_paths(str(name)))


def print_line(text: str) -> None:
    print(escape_name(text), flush=True)


def escape_lines(text: str) -> str:
    """Escape like `escape_name`, but keep the line breaks."""
    return "\n".join(map(escape_name, text.split("\n")))


def format_names(names: Collection[str]) -> str:
    """List the first few names and count the rest, as in `a, b, c, d, e and 3 more`."""
    more = f" and {len(names) - MAX_LISTED} more" if len(names) > MAX_LISTED else ""
    return ", ".join(map(escape_name, islice(names, MAX_LISTED))) + more


def describe_ignored(path: str, reasons: Mapping[str, str]) -> Iterator[str]:
    """Yield one line for each reason why entries of a checkpoint, such as `epoch`, were skipped."""
    for reason in dict.fromkeys(reasons.values()):
        names = [name for name in reasons if reasons[name] == reason]
        yield f"Ignored in {escape_name(path)}: {format_names(names)} ({reason})."


def print_table(headings: Sequence[str], rows: Iterable[Sequence[object]], *, right: Sequence[str] = ()) -> None:
    """Print aligned columns. Cells may be untrusted text. The columns named in `right` are aligned to the right."""
    cells = [[escape_name(str(cell)) for cell in row] for row in (headings, *rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    for row in cells:
        aligned = []
        for cell, width, heading in zip(row, widths, headings, strict=True):
            aligned.append(cell.rjust(width) if heading in right else cell.ljust(width))
        print("  ".join(aligned).rstrip())


def select_fields(report: object, *names: str) -> dict[str, object]:
    """Return the named attributes of a report as a dict, for JSON output."""
    return {name: getattr(report, name) for name in names}


def print_json(value: object) -> None:
    """Print `value` as one line of JSON."""
    print(encode_json(value).decode(), flush=True)


def format_model_options(model: str | None, preset: str | Path | None, assignments: Sequence[str]) -> str:
    """Return the options with which a suggested command gets the same model as this one."""
    options = [("--model", model), ("--preset", preset), *(("--set", text) for text in assignments)]
    return escape_name(" ".join(f"{flag} {quote_argument(str(value))}" for flag, value in options if value))
