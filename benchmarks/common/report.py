"""Print benchmark results as JSON lines, and save them.

    report = Report(__file__, __doc__)
    report.record("wire.bytes", 0.23, "bytes per parameter", note="fp32: 4")
    return report.finish()

Each line has the fields `name`, `value`, `unit` and `note`. The note gives the conditions of the measurement or the
baseline of a comparison. A median also has `spread`, the minimum and maximum of its samples. A check that passes or
fails also has `target` and `holds`.

With `--commit`, the lines are saved in `benchmarks/results/NAME[.VARIANT].json`, with the command, the date, the
hardware and the `commit` at which the command ran. `run_commits` lists the commits that measured its cached runs.
"""

from __future__ import annotations

import argparse
import datetime
import functools
import importlib.metadata
import json
import os
import re
import statistics
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import msgspec

from benchmarks import ROOT
from spikemesh.ui.display.progress import show_progress_lines
from spikemesh.utils.hardware import detect_hardware
from spikemesh.utils.progress import SILENT, Progress

RESULTS = ROOT / "benchmarks" / "results"

run_commits: set[str] = set()
"""The commits that measured the cached runs which this process has used since its report began."""


@functools.cache
def describe_commit() -> str:
    """Return the commit of this checkout, with "-dirty" if the product's code has uncommitted changes."""
    git = functools.partial(subprocess.check_output, cwd=ROOT, text=True, stderr=subprocess.DEVNULL)
    try:
        commit = git(["git", "rev-parse", "--short=8", "HEAD"]).strip()
        changes = git(["git", "--no-optional-locks", "status", "--porcelain", "--", "src", "runtime"])
    except (OSError, subprocess.CalledProcessError):
        return os.environ.get("SPIKEMESH_COMMIT", "unknown")  # `.ci/gpu` sets this in a copy without a history.
    return f"{commit}-dirty" if changes else commit


@dataclass(frozen=True)
class Spread:
    """The median, minimum and maximum of several measurements."""

    median: float
    minimum: float
    maximum: float

    @classmethod
    def from_values(cls, values: Sequence[float]) -> Spread:
        return cls(statistics.median(values), min(values), max(values))

    @classmethod
    def from_ratios(cls, numerators: Sequence[float], denominators: Sequence[float]) -> Spread:
        """Summarize the ratios of paired measurements. Measurements without a partner are ignored."""
        return cls.from_values([a / b for a, b in zip(numerators, denominators, strict=False)])


class Report:
    """Collects the results of one benchmark, and prints a progress line to stderr every ten seconds.

    Args:
        script: The benchmark's `__file__`, which determines its name.
        description: The text of `--help`, used when there is no `parser`.
        parser: A parser with the benchmark's own options. The report adds `--commit` and parses the command line.
        arguments: The command-line arguments. Defaults to `sys.argv[1:]`.
        silent: Whether to omit progress lines.
    """

    def __init__(
        self,
        script: str,
        description: str | None = None,
        *,
        parser: argparse.ArgumentParser | None = None,
        arguments: Sequence[str] | None = None,
        silent: bool = False,
    ) -> None:
        parser = parser or argparse.ArgumentParser(description=description)
        parser.add_argument("--commit", action="store_true", help="save the results in benchmarks/results")
        self._script = Path(script).stem
        parser.prog = f"python -m benchmarks {self._script}"
        parser.formatter_class = argparse.RawDescriptionHelpFormatter
        self._arguments = list(sys.argv[1:] if arguments is None else arguments)
        self.lines: list[dict[str, object]] = []
        self.arguments = parser.parse_args(self._arguments)
        describe_commit()  # The checkout may change while the benchmark runs.
        run_commits.clear()
        self._stack = ExitStack()
        self._progress: Progress = SILENT if silent else self._stack.enter_context(show_progress_lines())
        self.begin(f"{self._script}, first result")

    def begin(self, part: str) -> None:
        """Name the step that progress lines show until the next result is reported."""
        self._progress.begin(f"measuring {part}", 0)

    def at_most(self, name: str, value: float, unit: str, *, target: float | None, note: str) -> None:
        """Report a value that must not exceed `target`. None means that there is no target."""
        self._add(name, value, unit, target, target is None or value <= target, note)

    def at_least(self, name: str, value: float, unit: str, *, target: float | None, note: str) -> None:
        """Report a value that must reach `target`."""
        self._add(name, value, unit, target, target is None or value >= target, note)

    def record(self, name: str, value: float | str | Spread, unit: str, *, note: str) -> None:
        """Report a value that has no target."""
        self._add(name, value, unit, None, True, note)

    def finish(self, variant: str | None = None) -> int:
        """Save the results if `--commit` was given, and return the exit code: 0 if all targets hold, otherwise 1.

        `variant` becomes part of the file name, so that runs with different options do not overwrite each other.
        """
        self._stack.close()
        if self.arguments.commit:
            RESULTS.mkdir(exist_ok=True)
            name = ".".join(filter(None, (self._script, variant)))
            (RESULTS / f"{name}.json").write_text(json.dumps(self._build_document(), indent=1) + "\n")
        return 0 if all(line.get("holds", True) for line in self.lines) else 1

    def _add(
        self, name: str, value: float | str | Spread, unit: str, target: float | None, holds: bool, note: str
    ) -> None:
        median = value.median if isinstance(value, Spread) else value
        line: dict[str, object] = {"name": name, "value": _round_value(median), "unit": unit, "note": note}
        if target is not None:
            line |= {"target": target, "holds": bool(holds)}
        if isinstance(value, Spread):
            line["spread"] = [_round_value(value.minimum), _round_value(value.maximum)]
        self.lines.append(line)
        print(json.dumps(line), flush=True)
        self.begin(f"{self._script}, the result after {name}")

    def _build_document(self) -> dict[str, object]:
        # A result is published, so it keeps only the last part of a path on this machine.
        arguments = [re.sub(r"(^|=)/.*/(?=.)", r"\1", argument) for argument in self._arguments]
        return {
            "command": " ".join(("python -m benchmarks", self._script, *arguments)),
            "date": datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%d"),
            "commit": describe_commit(),
            **({"run_commits": sorted(run_commits)} if run_commits else {}),
            "hardware": msgspec.to_builtins(detect_hardware()) | {"numpy": importlib.metadata.version("numpy")},
            "results": self.lines,
        }


def run_parts(script: str, parser: argparse.ArgumentParser, parts: Mapping[str, Callable[[Report], None]]) -> int:
    """Run the parts that `--part` selects, each with a result file of its own, and return the exit code."""
    parser.add_argument("--part", choices=parts, action="append", help="run only this part; can be repeated")
    parser.prog = f"python -m benchmarks {Path(script).stem}"
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    exit_code = 0
    for name in parser.parse_known_args()[0].part or parts:
        report = Report(script, parser=argparse.ArgumentParser(parents=[parser], add_help=False))
        parts[name](report)
        exit_code |= report.finish(name)
    return exit_code


def _round_value(value: float | str) -> float | str:
    return value if isinstance(value, str) else float(f"{value:.5g}")
