"""`spikemesh admin rollback`: return a run to its state before an update."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from spikemesh.lm.model_functions import SPIKING_MODEL
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.options import FOLDER_ARGUMENT, JSON_OPTION, OUTDATED_OPTION, PREVIEW_OPTION, YES_OPTION
from spikemesh.ui.cli.render.moderation import make_confirm, print_outcome


def rollback(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    update: Annotated[
        str,
        typer.Argument(
            metavar="UPDATE",
            help="The first update to remove, as an ID from `spikemesh admin log`. Or a restore point: a path from "
            "`spikemesh status`, or a file that a member has sent you.",
        ),
    ],
    force: Annotated[bool, OUTDATED_OPTION] = False,
    dry_run: Annotated[bool, PREVIEW_OPTION] = False,
    yes: Annotated[bool, YES_OPTION] = False,
    as_json: Annotated[bool, JSON_OPTION] = False,
) -> None:
    """Return the run to its state before an update, or to a restore point.

    This removes the update and all later ones. The command first shows how much work would be lost, and the held-out
    loss either way. Workers continue from the earlier state on their own. If someone did harm on purpose, ban them
    first. Only the run's admin can roll back, and `spikemesh status` shows how far. A restore point needs no
    deltas, and so reaches further.

    \b
    Examples:
      spikemesh admin rollback my-run 9b1de4a07c
      spikemesh admin rollback my-run my-run/restore-points/0007-20260314T090000Z.zip
      spikemesh admin rollback my-run from-alice.zip --dry-run
    """
    from spikemesh.run.admin import commands

    run = RunFolder.open_existing(folder)
    confirm = make_confirm(dry_run=dry_run, yes=yes, as_json=as_json)
    outcome = commands.rollback(run, SPIKING_MODEL, update, confirm, force=force)
    print_outcome(outcome, folder, as_json=as_json)
