"""`spikemesh identity new`: another key for a node, where the old one is in use elsewhere."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.errors import require
from spikemesh.run.config.parsing import typed
from spikemesh.run.folder import RunFolder


class Action(StrEnum):
    NEW = "new"


def identity(
    action: Annotated[Action, typer.Argument(metavar="new", help="Take part as a new volunteer from now on.")],
    folder: Annotated[Path, typer.Argument(help="The node's folder.")],
    not_founder: Annotated[
        bool, typer.Option("--not-founder", help="Also if this gives up the key of the run's founder.")
    ] = False,
) -> None:
    """Give a node a new identity.

    For a copied folder, or one that came back from a backup. What the old one contributed
    counts as before. Its key is kept in the folder.
    """
    require("node")
    from spikemesh.run.identity import renew_identity

    kept, new = renew_identity(RunFolder.existing(folder), not_founder=not_founder)
    print(f"{folder} takes part as {new.id.hex()} from now on; its old key is kept as {kept.name}")
    print(f"start it with: spikemesh join {typed(folder)}")
