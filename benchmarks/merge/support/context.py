"""The scratch folders and the reporting that both parts of `merge_checkpoints` share."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.common.report import Report
from benchmarks.merge.support.meter import Run
from spikemesh.utils.files.capacity import check_space


@contextmanager
def scratch_folder(work_dir: Path, needed_bytes: int) -> Iterator[Path]:
    """Provide a temporary folder in `work_dir`, after checking that `needed_bytes` fit on the disk."""
    work_dir.mkdir(parents=True, exist_ok=True)
    check_space(work_dir, needed_bytes)
    with tempfile.TemporaryDirectory(dir=work_dir.resolve()) as folder:
        yield Path(folder)


def remove(path: Path) -> None:
    """Remove a file or a folder, if it exists."""
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def record_costs(report: Report, name: str, run: Run, note: str) -> None:
    """Report a run's wall time, CPU time and peak memory, or its error."""
    if run.error is not None:
        report.record(f"{name}.error", run.error, "", note=note)
        return
    report.record(f"{name}.wall", run.wall_s, "s", note=note)
    report.record(f"{name}.cpu", run.cpu_s, "CPU-s", note=note)
    report.record(f"{name}.peak", run.peak_bytes, "bytes, private", note=note)
