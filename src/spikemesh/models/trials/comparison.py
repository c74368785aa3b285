"""Compare several runs by the files in their folders, for `spikemesh status` and `spikemesh dashboard`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

import msgspec

from spikemesh.lm.dataset import read_run_dataset
from spikemesh.lm.registry import has_family
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.curves.loggers import Hyperparameter, list_hyperparameters
from spikemesh.run.monitor.curves.points import SPEED, read_curves
from spikemesh.utils.units import format_tokens

NO_VALUE = "-"


class RunSummary(msgspec.Struct, frozen=True, kw_only=True):
    """A run's settings and results. A figure is None until it has been measured.

    Attributes:
        state: "new", "running", "stopped" or "finished".
        settings: By their names for `--set`, with the admin's changes. They include `data` and `seed`.
        validation_tokens: The tokens of the model that has the validation loss.
        validation_set: A hash. Only losses on the same set are comparable.
        training_loss: Its moving average, in bits per byte unless the model is trained with `attach`.
        tokens_per_s: The median speed of this node's rounds.
    """

    folder: str
    state: str
    settings: dict[str, Hyperparameter]
    num_tokens: int = 0
    validation_bits_per_byte: float | None = None
    validation_tokens: int | None = None
    validation_set: str = ""
    training_loss: float | None = None
    tokens_per_s: float | None = None


class Table(NamedTuple):
    """One row per run, and what a reader must know in order to compare them."""

    headings: list[str]
    rows: list[list[str]]
    note: str


def summarize_run(path: Path) -> RunSummary:
    """Raise `TicketError` if `path` is not a run's folder. Its node may be running."""
    folder = RunFolder.open_existing(path)
    genesis = folder.read_genesis()
    config = folder.read_config()
    stats = folder.read_statistics()
    settings = list_hyperparameters(genesis)
    validation_set = ""
    if has_family(genesis):
        dataset = read_run_dataset(genesis)
        validation_set = dataset.validation_hash.hex()
        settings["data"] = config.data or dataset.name
    if config.seed is not None:
        settings["seed"] = config.seed
    if stats is None:
        return RunSummary(folder=str(path), state="new", settings=settings, validation_set=validation_set)

    current = {"train.learning_rate": stats.learning_rate, "train.budget_tokens": stats.budget_tokens}
    settings |= {name: value for name, value in current.items() if value is not None}
    state = "finished" if stats.progress >= 1 else "stopped"
    point = stats.validation_curve[-1] if stats.validation_curve else None
    loss = None if stats.worker is None else stats.worker.loss
    speeds = [speed for _, speed in read_curves(path).get(SPEED, [])]
    return RunSummary(
        folder=str(path),
        state="running" if folder.is_running else state,
        settings=settings,
        num_tokens=stats.num_merged_tokens,
        validation_bits_per_byte=None if point is None else point.bits_per_byte,
        validation_tokens=None if point is None else point.num_tokens,
        validation_set=validation_set,
        training_loss=None if loss is None else loss * stats.loss_unit.scale,
        tokens_per_s=median(speeds) if speeds else None,
    )


def tabulate(runs: Sequence[RunSummary]) -> Table:
    """Return the settings in which the runs differ, followed by their results."""
    names = dict.fromkeys(name for run in runs for name in run.settings)
    different = [name for name in names if len({run.settings.get(name) for run in runs}) > 1]
    rows = []
    for run in runs:
        validation = _format(run.validation_bits_per_byte, ".4f")
        if run.validation_tokens not in (None, run.num_tokens):
            validation += f" at {format_tokens(run.validation_tokens or 0)}"
        settings = [str(run.settings.get(name, NO_VALUE)) for name in different]
        figures = [validation, _format(run.training_loss, ".3f"), _format(run.tokens_per_s, ".0f")]
        rows.append([run.folder, *settings, run.state, format_tokens(run.num_tokens), *figures])
    headings = ["run", *different, "state", "tokens", "validation bpb", "training loss", "tokens/s"]
    note = ""
    if len({run.validation_set for run in runs if run.validation_set}) > 1:
        note = "The runs have different validation sets. To compare them on one text, use `spikemesh eval --data`."
    return Table(headings, rows, note)


def _format(value: float | None, spec: str) -> str:
    return NO_VALUE if value is None else format(value, spec)
