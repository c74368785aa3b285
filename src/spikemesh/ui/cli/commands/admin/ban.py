"""`spikemesh admin ban`: remove a key or an invite from a run."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from spikemesh.lm.model_functions import SPIKING_MODEL
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.options import FOLDER_ARGUMENT, JSON_OPTION, OUTDATED_OPTION, PREVIEW_OPTION, YES_OPTION
from spikemesh.ui.cli.render.moderation import make_confirm, print_outcome


def ban(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    key: Annotated[
        str | None, typer.Argument(metavar="KEY", help="The first digits of a key from `spikemesh admin members`.")
    ] = None,
    invite: Annotated[
        str | None, typer.Option(metavar="NAME", help="Ban this invite, and with it every key that has used it.")
    ] = None,
    retract: Annotated[bool, typer.Option("--retract", help="Also remove all earlier updates of these keys.")] = False,
    force: Annotated[bool, OUTDATED_OPTION] = False,
    dry_run: Annotated[bool, PREVIEW_OPTION] = False,
    yes: Annotated[bool, YES_OPTION] = False,
    as_json: Annotated[bool, JSON_OPTION] = False,
) -> None:
    """Stop a worker from contributing. Its earlier updates stay.

    Banning a key also revokes its invite, because the banned person could otherwise return with a new key. The other
    keys that have published under that invite stay members. If the invite belongs to one person, ban the invite.
    Banning a sealer also removes it, like `spikemesh admin sealer --remove`.

    To undo the damage that an update has done, also use `spikemesh admin rollback`. Only the run's admin can ban.

    \b
    Examples:
      spikemesh admin ban my-run 3fa85c01d2
      spikemesh admin ban my-run --invite alice
    """
    if (key is None) == (invite is None):
        raise typer.BadParameter("expected either a KEY or --invite NAME. `spikemesh admin members` lists both.")
    from spikemesh.run.admin import commands

    run = RunFolder.open_existing(folder)
    confirm = make_confirm(dry_run=dry_run, yes=yes, as_json=as_json)
    outcome = commands.ban(run, SPIKING_MODEL, key, invite, retract=retract, confirm=confirm, force=force)
    print_outcome(outcome, folder, as_json=as_json)
