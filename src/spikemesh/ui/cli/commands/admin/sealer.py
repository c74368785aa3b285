"""`spikemesh admin sealer`: name or remove a sealer."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from spikemesh.lm.model_functions import SPIKING_MODEL
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.options import FOLDER_ARGUMENT, JSON_OPTION, OUTDATED_OPTION, PREVIEW_OPTION, YES_OPTION
from spikemesh.ui.cli.render.moderation import make_confirm, print_outcome


def sealer(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    key: Annotated[
        str,
        typer.Argument(
            metavar="KEY",
            help="The node's key, which its owner finds in the row `node` of `spikemesh status`. The first digits "
            "suffice for a member that your node knows.",
        ),
    ],
    remove: Annotated[bool, typer.Option("--remove", help="Remove this sealer. That is permanent.")] = False,
    restore: Annotated[
        str | None,
        typer.Option(
            metavar="POINT",
            help="With --remove, also return to this restore point: a path from `spikemesh status`, or a file that a "
            "member has sent you.",
        ),
    ] = None,
    force: Annotated[bool, OUTDATED_OPTION] = False,
    dry_run: Annotated[bool, PREVIEW_OPTION] = False,
    yes: Annotated[bool, YES_OPTION] = False,
    as_json: Annotated[bool, JSON_OPTION] = False,
) -> None:
    """Let a member's node seal updates and validate guests, or end that.

    The run continues without the admin while any sealer is online. A sealer is trusted with the weights, but cannot
    invite, ban or roll back. If your node has found a wrong sum, removing a sealer also returns to your newest restore
    point from before it. Only the run's admin can name or remove sealers.

    \b
    Examples:
      spikemesh admin sealer my-run 3fa85c01d2
      spikemesh admin sealer my-run 3fa85c01d2 --remove
      spikemesh admin sealer my-run 3fa85c01d2 --remove --restore from-alice.zip
    """
    if not remove and (restore is not None or force):
        raise typer.BadParameter("--restore and --force apply only with --remove.")
    from spikemesh.run.admin import commands

    run = RunFolder.open_existing(folder)
    confirm = make_confirm(dry_run=dry_run, yes=yes, as_json=as_json)
    if remove:
        outcome = commands.remove_sealer(run, SPIKING_MODEL, key, confirm, restore=restore, force=force)
    else:
        outcome = commands.add_sealer(run, SPIKING_MODEL, key, confirm)
    print_outcome(outcome, folder, as_json=as_json)
