"""Print benchmark results as JSON lines, check them against their targets, and save them.

    report = Report(__file__, __doc__)
    report.at_most("wire.bytes", 0.23, "bytes per parameter", target=0.24, note="fp32: 4")
    return report.finish()

Each line has the fields `name`, `value`, `unit`, `target`, `holds` and `note`. The note gives the conditions of the
measurement or the baseline of a comparison. A result without a target has `"target": null` and always holds. A median
also has `spread`, the minimum and maximum of its samples. A benchmark that runs once per instruction set adds `set`.

With `--commit`, the lines are saved with the command, the date and the hardware in
`benchmarks/results/NAME[.VARIANT].json`.
"""

from __future__ import annotations

import argparse
import datetime
import importlib.metadata
import json
import statistics
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import msgspec

from benchmarks import ROOT
from spikemesh.ui.display.progress import show_progress_lines
from spikemesh.utils.hardware import detect_hardware
from spikemesh.utils.progress import SILENT, Progress

RESULTS = ROOT / "benchmarks" / "results"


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
        instruction_set: The instruction set that the benchmark and its baselines are limited to.
        limits: The environment variables that enforce this limit.
        silent: Whether to omit progress lines, as in a process that only starts other processes.
    """

    def __init__(
        self,
        script: str,
        description: str | None = None,
        *,
        parser: argparse.ArgumentParser | None = None,
        arguments: Sequence[str] | None = None,
        instruction_set: str | None = None,
        limits: Mapping[str, str] | None = None,
        silent: bool = False,
    ) -> None:
        parser = parser or argparse.ArgumentParser(description=description)
        parser.add_argument("--commit", action="store_true", help="save the results in benchmarks/results")
        self._script = Path(script).stem
        parser.prog = f"python -m benchmarks {self._script}"
        parser.formatter_class = argparse.RawDescriptionHelpFormatter
        self.instruction_set = instruction_set
        self._limits = dict(limits or {})
        self._arguments = list(sys.argv[1:] if arguments is None else arguments)
        self.lines: list[dict[str, object]] = []
        self.arguments = parser.parse_args(self._arguments)
        self._stack = ExitStack()
        self._progress: Progress = SILENT if silent else self._stack.enter_context(show_progress_lines())
        self.begin(f"{self._script}, first result")

    def begin(self, part: str) -> None:
        """Name the step that progress lines show until the next result is reported."""
        self._progress.begin(f"measuring {part}", 0)

    def at_most(self, name: str, value: float, unit: str, *, target: float | None, note: str) -> None:
        """Report a value that must not exceed `target`. None means that there is no target."""
        self._add(name, value, unit, target, target is None or value <= target, note)

    def at_least(
        self, name: str, value: float | Spread, unit: str, *, target: float | None, note: str, unless: bool = False
    ) -> None:
        """Report a value that must reach `target`. `unless` waives the target if an alternative condition is met."""
        median = value.median if isinstance(value, Spread) else value
        self._add(name, value, unit, target, target is None or unless or median >= target, note)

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
            name = ".".join(filter(None, (self._script, variant, self.instruction_set)))
            (RESULTS / f"{name}.json").write_text(json.dumps(self._build_document(), indent=1) + "\n")
        return 0 if all(line["holds"] for line in self.lines) else 1

    def _add(
        self, name: str, value: float | str | Spread, unit: str, target: float | None, holds: bool, note: str
    ) -> None:
        median = value.median if isinstance(value, Spread) else value
        line: dict[str, object] = {"name": name, "value": _round_value(median), "unit": unit}
        line |= {"target": target, "holds": bool(holds), "note": note}
        if isinstance(value, Spread):
            line["spread"] = [_round_value(value.minimum), _round_value(value.maximum)]
        if self.instruction_set is not None:
            line["set"] = self.instruction_set
        self.lines.append(line)
        print(json.dumps(line), flush=True)
        self.begin(f"{self._script}, the result after {name}")

    def _build_document(self) -> dict[str, object]:
        return {
            "command": " ".join(("python -m benchmarks", self._script, *self._arguments)),
            "date": datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%d"),
            **({} if self.instruction_set is None else {"set": self.instruction_set, "limits": self._limits}),
            "hardware": msgspec.to_builtins(detect_hardware()) | {"numpy": importlib.metadata.version("numpy")},
            "results": self.lines,
        }


def _round_value(value: float | str) -> float | str:
    return value if isinstance(value, str) else float(f"{value:.5g}")
