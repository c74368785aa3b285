"""`spikemesh ticket`: what others join a run with."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from spikemesh.run.folder import RunFolder


def ticket(folder: Annotated[Path, typer.Argument(help="The folder of a node that runs.")]) -> None:
    """Print the ticket with which others join.

    A run with a bucket that others reach too has one while no node runs.
    """
    from spikemesh.run.open import current_ticket

    print(current_ticket(RunFolder.existing(folder)))
