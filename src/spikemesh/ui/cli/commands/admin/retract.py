"""`spikemesh admin retract`: subtract updates from a run's model."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from spikemesh.lm.model_functions import SPIKING_MODEL
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.options import FOLDER_ARGUMENT, JSON_OPTION, OUTDATED_OPTION, PREVIEW_OPTION, YES_OPTION
from spikemesh.ui.cli.render.moderation import make_confirm, print_outcome


def retract(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    updates: Annotated[
        list[str], typer.Argument(metavar="UPDATE...", help="The first digits of each ID from `spikemesh admin log`.")
    ],
    force: Annotated[bool, OUTDATED_OPTION] = False,
    dry_run: Annotated[bool, PREVIEW_OPTION] = False,
    yes: Annotated[bool, YES_OPTION] = False,
    as_json: Annotated[bool, JSON_OPTION] = False,
) -> None:
    """Remove updates from the model, exactly.

    The command first shows how much work would be lost, and the held-out loss with and without the updates. Later
    updates stay. If others have already trained on top of a harmful update, `spikemesh admin rollback` usually gives a
    better model. Only the run's admin can retract.

    \b
    Example:
      spikemesh admin retract my-run 9b1de4a07c
    """
    from spikemesh.run.admin import commands

    run = RunFolder.open_existing(folder)
    confirm = make_confirm(dry_run=dry_run, yes=yes, as_json=as_json)
    outcome = commands.retract(run, SPIKING_MODEL, updates, confirm, force=force)
    print_outcome(outcome, folder, as_json=as_json)
