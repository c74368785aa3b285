"""Rewrite the figures in the README and the documentation from `benchmarks/results`. Run it with `make results`.

A comment directly before a figure names its result as `FILE:NAME`. The figure keeps its number of decimals:

    The loss is <!--attach.diloco:attach.loss;bpb-->2.051 bpb.

Braces expand as in a shell, and `*` matches any text. Options follow after semicolons:

    bpb, MB, GB, %   Convert to this unit.
    gossip_s         Convert gossip periods to seconds.
    min, max, sum    Combine several results. Otherwise, all of them must give the same figure.

If the figure is a whole cell of a table, the comment fills the rest of the row, with one result per cell.

    | Findings | <!--fuzz.{delta,record}:findings-->0 | 0 |

Never write a comment at the start of a line, where it would turn off Markdown.
"""

from __future__ import annotations

import difflib
import fnmatch
import json
import math
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from spikemesh.swarm.sync.gossip import GossipConfig

ROOT = Path(__file__).parent.parent
UNITS = ("bpb", "MB", "GB", "%", "gossip_s")
MODES = {"min": min, "max": max, "sum": sum}

FIGURE = r"-?\d+(?:,\d{3})*(?:\.\d+)?"
COMMENT = r"(?P<comment><!--\s*(?P<source>[\w.{},*-]+:\S+?)\s*-->)"
ROW = re.compile(rf"(?<=\| ){COMMENT}(?P<cells>{FIGURE} \|.*)")
SINGLE_FIGURE = re.compile(rf"{COMMENT}(?P<figure>{FIGURE})?")


class FigureError(Exception):
    """A comment does not fit the results, or the text that follows it."""


@dataclass(frozen=True)
class Result:
    """One line of a benchmark's output."""

    value: float | str
    unit: str


@dataclass(frozen=True)
class Source:
    """The results that a comment selects, and its options."""

    results: list[Result]
    unit: str | None
    mode: str | None


def load_results(folder: Path) -> dict[str, Result]:
    """Return all results in a folder by `FILE:NAME`."""
    results = {}
    for path in sorted(folder.glob("*.json")):
        for line in json.loads(path.read_text(encoding="utf-8"))["results"]:
            results[f"{path.stem}:{line['name']}"] = Result(line["value"], line["unit"])
    return results


def expand_braces(pattern: str) -> list[str]:
    """Expand braces as a shell does."""
    braces = re.search(r"\{(.*?)\}", pattern)
    if braces is None:
        return [pattern]
    choices = [pattern.replace(braces[0], choice, 1) for choice in braces[1].split(",")]
    return [name for choice in choices for name in expand_braces(choice)]


def select(pattern: str, results: Mapping[str, Result]) -> list[Result]:
    """Return the results that match a pattern. Each choice in braces must match at least one."""
    selected = []
    for choice in expand_braces(pattern):
        names = [name for name in results if fnmatch.fnmatchcase(name, choice)]
        if not names:
            closest = "".join(f" The closest is {name}." for name in difflib.get_close_matches(choice, results, n=1))
            raise FigureError(f"There is no result {choice}.{closest} Run its benchmark with --commit, or rename it.")
        selected += [results[name] for name in names]
    return selected


def parse_source(text: str, results: Mapping[str, Result]) -> Source:
    """Parse the text of a comment."""
    pattern, *options = text.split(";")
    units = [option for option in options if option in UNITS]
    modes = [option for option in options if option in MODES]
    if len(units[:1] + modes[:1]) != len(options):
        raise FigureError(f"{text} may have only one option of {UNITS}, and one of {tuple(MODES)}.")
    selected = select(pattern, results)
    if any(isinstance(result.value, str) for result in selected):
        raise FigureError(f"{pattern} selects a result that is not a number.")
    return Source(selected, units[0] if units else None, modes[0] if modes else None)


def convert(value: float, unit: str, new_unit: str | None) -> float:
    """Convert a value from its result's unit to the one that a comment asks for."""
    if new_unit == "bpb" and "nats" in unit:
        return value / math.log(2)
    if new_unit in ("MB", "GB"):
        num_bytes = value * {"MB": 1e6, "GB": 1e9}.get(unit, 1)
        return num_bytes / (1e6 if new_unit == "MB" else 1e9)
    if new_unit == "%":
        return 100 * value
    if new_unit == "gossip_s":
        return value * GossipConfig().period_s
    return value


def format_figure(value: float, old_figure: str) -> str:
    """Format a value with as many decimals as the figure that it replaces."""
    decimals = len(old_figure.partition(".")[2])
    return f"{value:z,.{decimals}f}"


def format_values(source: Source, old_figure: str) -> list[str]:
    """Return one figure for each result, or a single one if the comment combines them."""
    values = [convert(result.value, result.unit, source.unit) for result in source.results]
    if source.mode is not None:
        combined = MODES[source.mode](values)
        return [format_figure(combined, old_figure)]
    return [format_figure(value, old_figure) for value in values]


def render_single_figure(match: re.Match[str], results: Mapping[str, Result]) -> str:
    """Return a comment with the current figure."""
    source = parse_source(match["source"], results)
    if match["figure"] is None:
        raise FigureError(f"No figure follows {match['comment']}. Write one with the decimals you want, such as 0.00.")

    figures = set(format_values(source, match["figure"]))
    if len(figures) > 1:
        raise FigureError(f"{match['comment']} gives different figures: {sorted(figures)}. Select one, or add ;max.")
    return match["comment"] + figures.pop()


def render_row(match: re.Match[str], results: Mapping[str, Result]) -> str:
    """Return the part of a table's row from its comment on, with the current figures."""
    source = parse_source(match["source"], results)
    old_cells = [cell.strip() for cell in match["cells"].split("|")[:-1]]
    cells = format_values(source, old_cells[0])
    if len(old_cells) != len(cells):
        raise FigureError(f"{match['comment']} gives {len(cells)} figures, but {len(old_cells)} cells follow it.")
    return match["comment"] + " ".join(f"{cell} |" for cell in cells)


def render_line(line: str, results: Mapping[str, Result]) -> str:
    """Return a line of Markdown with the current figures."""
    row = ROW.search(line)
    prose = line if row is None else line[: row.start()]
    prose = SINGLE_FIGURE.sub(lambda match: render_single_figure(match, results), prose)
    return prose if row is None else prose + render_row(row, results)


def find_changes(root: Path) -> dict[Path, str]:
    """Return the new text of each page whose figures are out of date.

    Raises:
        FigureError: Some figures cannot be generated. The message has one line for each, with its page and line.
    """
    results = load_results(root / "benchmarks" / "results")
    changes = {}
    errors = []
    for page in [root / "README.md", *sorted((root / "docs").rglob("*.md"))]:
        old_lines = page.read_text(encoding="utf-8").split("\n")
        lines = []
        for number, line in enumerate(old_lines, start=1):
            try:
                lines.append(render_line(line, results))
            except FigureError as error:
                errors.append(f"{page.relative_to(root).as_posix()}:{number}: {error}")
        if lines != old_lines:
            changes[page] = "\n".join(lines)
    if errors:
        raise FigureError("\n".join(errors))
    return changes


def main(root: Path = ROOT) -> None:
    """Rewrite the pages that are out of date, or none of them if a figure cannot be generated."""
    try:
        changes = find_changes(root)
    except FigureError as error:
        sys.exit(f"{error}\nNo page was changed.")
    for page, text in changes.items():
        page.write_text(text, encoding="utf-8", newline="\n")
        sys.stdout.write(f"Updated {page.relative_to(root)}\n")


if __name__ == "__main__":
    main()
