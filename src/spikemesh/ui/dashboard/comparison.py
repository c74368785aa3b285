"""The state of the page that compares several runs: their table, and a chart for each of their curves."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

from msgspec.structs import replace

from spikemesh.models.trials.comparison import summarize_run, tabulate
from spikemesh.run.monitor.curves.points import VALIDATION_LOSS, read_curves
from spikemesh.ui.dashboard.state import State
from spikemesh.ui.display.formatting import sanitize_line

MAX_POINTS = 250
"""A longer curve is averaged down to this, which also smooths the noise of single batches."""


def list_folders(folder: str | Path | Sequence[str | Path]) -> list[Path]:
    """Return one folder or several as a list. Raise `ValueError` if there is none."""
    folders = [Path(folder)] if isinstance(folder, str | os.PathLike) else [*map(Path, folder)]
    if not folders:
        raise ValueError("expected at least one folder")
    return folders


def read_comparison(folders: Sequence[Path], *, is_shared: bool = False) -> State:
    """Return the state. If it `is_shared`, it names neither the places of the folders nor the datasets."""
    runs = [summarize_run(folder) for folder in folders]
    if is_shared:
        datasets = list(dict.fromkeys(run.settings.get("data") for run in runs))
        for index, (run, folder) in enumerate(zip(runs, folders, strict=True)):
            data = f"dataset {1 + datasets.index(run.settings.get('data'))}"
            runs[index] = replace(run, folder=folder.resolve().name, settings=run.settings | {"data": data})
    table = tabulate(runs)
    curves = [read_curves(folder) for folder in folders]
    names = sorted({name for run_curves in curves for name in run_curves}, key=_rank)
    return {
        "headings": [*map(sanitize_line, table.headings)],
        "rows": [[*map(sanitize_line, row)] for row in table.rows],
        "note": table.note,
        "charts": [{"name": name, "curves": [_thin(each.get(name, [])) for each in curves]} for name in names],
    }


def _rank(name: str) -> tuple[bool, bool, bool, str]:
    """Put the losses first, and the curves of single layers last."""
    return name != VALIDATION_LOSS, not name.startswith("loss/"), not name.startswith("train/"), name


def _thin(curve: Sequence[tuple[int, float]]) -> list[tuple[int, float]]:
    size = max(1, math.ceil(len(curve) / MAX_POINTS))
    groups = [curve[start : start + size] for start in range(0, len(curve), size)]
    return [(round(fmean(x for x, _ in group)), fmean(y for _, y in group)) for group in groups]
