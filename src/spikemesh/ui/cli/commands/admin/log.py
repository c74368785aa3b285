"""`spikemesh admin log`: list a run's updates."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.lm.model_functions import SPIKING_MODEL
from spikemesh.run.admin.history import LogEntry, read_log
from spikemesh.run.folder import RunFolder
from spikemesh.run.model_functions import ModelFunctions
from spikemesh.run.pause import YEAR_3000_S
from spikemesh.ui.cli.options import FOLDER_ARGUMENT, JSON_OPTION
from spikemesh.ui.cli.render.text import print_json, print_table
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.units import ID_DIGITS, format_bytes


def log(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=0, help="Show this many of the newest updates. 0 shows all.")
    ] = 20,
    measure: Annotated[
        bool,
        typer.Option(
            "--measure",
            help="Measure how each listed update changed the held-out loss. Use this to find a harmful update, because "
            "its worker can report any number.",
        ),
    ] = False,
    as_json: Annotated[bool, JSON_OPTION] = False,
) -> None:
    """List a run's updates, oldest first.

    Each row shows who published an update, when, its size, and how it changed the held-out loss in bits per byte (bpb).
    Pass an update's ID to `spikemesh admin retract` or `spikemesh admin rollback`.

    \b
    Example:
      spikemesh admin log my-run --measure -n 50
    """
    run = RunFolder.open_existing(folder)
    with show_progress(hidden=as_json) as progress:
        entries = read_log(run, SPIKING_MODEL, limit=limit or None, measure=measure, progress=progress)
    if as_json:
        print_json(entries)
    elif not entries:
        print("this node has no updates yet")
    else:
        _print_entries(entries, SPIKING_MODEL.for_run(run.read_genesis()), measure=measure)


def _print_entries(entries: Sequence[LogEntry], model: ModelFunctions, *, measure: bool) -> None:
    unit = model.loss_unit
    numbers = ["round", "size", f"change ({unit.symbol})" if unit.symbol else "loss change"]
    if measure:
        numbers.append(f"loss ({unit.symbol})" if unit.symbol else "loss")
    rows = [_format_row(entry, unit.scale, measure=measure) for entry in entries]
    print_table(("update", "time", "worker", "name", "invite", *numbers, ""), rows, right=numbers)
    if any(entry.loss_source == "worker" for entry in entries):
        hint = "" if measure or model.make_evaluator is None else "; --measure checks it"
        print(f"\n* as reported by the worker{hint}")


def _format_row(entry: LogEntry, loss_scale: float, *, measure: bool) -> tuple[object, ...]:
    mark = "*" if entry.loss_source == "worker" else " "
    loss = "" if entry.loss_nats is None else f"{loss_scale * entry.loss_nats:.4g}"
    return (
        entry.id[:ID_DIGITS],
        time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(min(entry.time_s, YEAR_3000_S))),
        entry.worker[:ID_DIGITS],
        entry.name,
        "(guest)" if entry.is_guest else entry.invite,
        "" if entry.is_guest else entry.round,
        format_bytes(entry.num_bytes),
        "" if entry.loss_change_nats is None else f"{loss_scale * entry.loss_change_nats:+.3g}{mark}",
        *([loss] if measure else []),
        "" if entry.state == "merged" else entry.state,
    )
