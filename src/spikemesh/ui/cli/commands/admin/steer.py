"""`spikemesh admin steer`: show or change the settings of a run that has started."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.run.admin.steering import RunSettings
from spikemesh.run.folder import RunFolder
from spikemesh.run.handle import Run
from spikemesh.ui.cli.arguments import usage_errors
from spikemesh.ui.cli.options import (
    ACCEPT_DATA_OPTION,
    APPLY_AT_OPTION,
    COLUMN_HELP,
    FOLDER_ARGUMENT,
    YES_OPTION,
    join_columns,
)
from spikemesh.ui.cli.render.moderation import confirm_preview, print_outcome
from spikemesh.utils.files.hub import join_locations
from spikemesh.utils.units import format_duration, format_token_progress, format_tokens


def steer(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    tokens: Annotated[
        str | None, typer.Option(metavar="N", help="The budget, such as 10M or 25B, counted from the start of the run.")
    ] = None,
    lr: Annotated[float | None, typer.Option(metavar="RATE", help="The peak learning rate.")] = None,
    round_s: Annotated[float | None, typer.Option(metavar="SECONDS", help="The length of a guest's round.")] = None,
    round_steps: Annotated[int | None, typer.Option(metavar="N", min=1, help="The steps in a member's round.")] = None,
    data: Annotated[
        list[str] | None,
        typer.Option(metavar="DATASET", help="A dataset on the Hub, or a URL. Repeat the option for several URLs."),
    ] = None,
    column: Annotated[list[str] | None, typer.Option(help=f"{COLUMN_HELP} Default: text.")] = None,
    accept_data: Annotated[bool, ACCEPT_DATA_OPTION] = False,
    apply_at: Annotated[str | None, APPLY_AT_OPTION] = None,
    yes: Annotated[bool, YES_OPTION] = False,
) -> None:
    """Show or change the budget, learning rate, rounds or dataset.

    Running workers follow without a restart, even if they have finished. The learning rate decays over the last part of
    the budget, so to end a run early, leave it some tokens for that. A new dataset keeps the run's tokenizer and
    validation set.

    A worker whose traffic or disk space would rise by more than half pauses until its user agrees. Such a change needs
    your confirmation. Only the run's admin can change settings.

    \b
    Examples:
      spikemesh admin steer my-run
      spikemesh admin steer my-run --tokens 50B --lr 0.01
    """
    if column is not None and not data:
        raise typer.BadParameter("a column applies only to a new dataset (--data)", param_hint="--column")
    if accept_data and not data:
        raise typer.BadParameter("it applies only to a new dataset (--data)", param_hint="--accept-data")
    confirm = partial(confirm_preview, yes=yes)
    run = Run(RunFolder.open_existing(folder), LANGUAGE_MODEL, confirm=confirm)
    location = join_locations(data) if data else None
    if all(value is None for value in (tokens, lr, round_s, round_steps, location, apply_at)):
        _print_settings(run.settings())
        return
    with usage_errors():
        outcome = run.steer(
            tokens=tokens,
            lr=lr,
            round_s=round_s,
            round_steps=round_steps,
            data=location,
            column=join_columns(column),
            accept_data=accept_data,
            apply_at=apply_at,
        )
    print_outcome(outcome, folder)


def _print_settings(settings: RunSettings) -> None:
    print(f"progress         {format_token_progress(settings.num_tokens, settings.budget_tokens)}")
    if settings.budget_tokens is None:
        print("this run has no budget or other settings, because each worker's own script has them")
        return
    print(f"learning rate    {settings.learning_rate}")
    if settings.round_s is not None:
        print(f"guests' rounds   {format_duration(settings.round_s)}")
    print(f"members' rounds  {settings.round_steps} steps")
    if settings.apply_at:
        print(f"codes go to      {settings.apply_at}")
    for change in settings.changes:
        print(f"changed after {format_tokens(change.num_tokens)} tokens: {change.text}")
