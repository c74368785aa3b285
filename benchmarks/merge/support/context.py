"""The settings and the resumable report that all parts of `merge_checkpoints` share."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.common.report import Report
from benchmarks.merge.support.competitors import Competitors
from benchmarks.merge.support.meter import Run, log


@dataclass(frozen=True, kw_only=True)
class Context:
    """The scratch folder, the number of timed repetitions, and the tools to compare with."""

    work_dir: Path
    rounds: int
    competitors: Competitors

    @contextmanager
    def scratch_folder(self, name: str, needed_bytes: int) -> Iterator[Path]:
        """Provide a folder for a part's files, after checking that `needed_bytes` fit on the disk.

        The folder is deleted if the part succeeds, and kept for the next attempt if it fails.
        """
        folder = self.work_dir / "data" / name
        folder.mkdir(parents=True, exist_ok=True)
        existing_bytes = sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())
        free_bytes = shutil.disk_usage(folder).free
        if free_bytes + existing_bytes < needed_bytes:
            raise OSError(
                f"{name} needs {needed_bytes / 1e9:.0f} GB of free space, {folder} has {free_bytes / 1e9:.0f} GB"
            )
        yield folder
        shutil.rmtree(folder)


def remove(path: Path) -> None:
    """Remove a file or a folder, if it exists."""
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


class ResumableReport:
    """Wraps a `Report` and saves the results of each part, so that `--resume` can skip finished parts."""

    def __init__(self, report: Report, folder: Path) -> None:
        self._report = report
        self._folder = folder
        self._calls: list[tuple[str, list[Any], dict[str, Any]]] = []

    def at_most(self, *args: Any, **kwargs: Any) -> None:
        self._forward("at_most", args, kwargs)

    def at_least(self, *args: Any, **kwargs: Any) -> None:
        self._forward("at_least", args, kwargs)

    def record(self, *args: Any, **kwargs: Any) -> None:
        self._forward("record", args, kwargs)

    def record_costs(self, name: str, run: Run, note: str) -> None:
        """Report a run's wall time, CPU time and peak memory, or its error."""
        if run.error is not None:
            self.record(f"{name}.error", run.error, "", note=note)
            return
        self.record(f"{name}.wall", run.wall_s, "s", note=note)
        self.record(f"{name}.cpu", run.cpu_s, "CPU-s", note=note)
        self.record(f"{name}.peak", run.peak_bytes, "bytes, private", note=note)

    def run_part(self, name: str, measure: Callable[[], None], *, resume: bool) -> None:
        """Measure a part, or replay its saved results if `resume` is set and they exist."""
        saved_path = self._folder / f"{name}.json"
        if resume and saved_path.exists():
            log(f"{name}: reusing earlier results")
            for method, args, kwargs in json.loads(saved_path.read_text()):
                getattr(self._report, method)(*args, **kwargs)
            return
        log(name)
        self._calls = []
        saved_path.unlink(missing_ok=True)
        measure()
        self._folder.mkdir(parents=True, exist_ok=True)
        saved_path.write_text(json.dumps(self._calls, default=float))

    def _forward(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        getattr(self._report, method)(*args, **kwargs)
        self._calls.append((method, list(args), kwargs))
