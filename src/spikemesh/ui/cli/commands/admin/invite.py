"""`spikemesh admin invite`: create a named ticket that the admin can revoke."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from spikemesh.lm.model_functions import SPIKING_MODEL
from spikemesh.run.config.parsing import check_invite_name
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.options import FOLDER_ARGUMENT, JSON_OPTION, parse_option
from spikemesh.ui.cli.render.moderation import describe_delivery
from spikemesh.ui.cli.render.text import print_json


def invite(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    name: Annotated[str, typer.Argument(metavar="NAME", help="A name for the invite, such as that of its recipient.")],
    as_json: Annotated[bool, JSON_OPTION] = False,
) -> None:
    """Create a ticket for one person, which you can revoke later.

    Whoever has the ticket is a member and can change the model, so send it privately. It works on any number of
    machines until you run `spikemesh admin ban FOLDER --invite NAME`. Only the run's admin can create invites.

    \b
    Example:
      spikemesh admin invite my-run alice
    """
    name = parse_option(check_invite_name, name, "NAME")
    run = RunFolder.open_existing(folder)
    from spikemesh.run.admin import commands

    outcome = commands.invite(run, SPIKING_MODEL, name)
    if as_json:
        print_json(outcome)
        return
    print(outcome.ticket)
    typer.echo(describe_delivery(outcome, folder), err=True)
