"""`spikemesh ticket`: print the ticket with which others can join a run."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from spikemesh.cli.options import FOLDER_ARGUMENT
from spikemesh.run.folder import RunFolder


def ticket(folder: Annotated[Path, FOLDER_ARGUMENT]) -> None:
    """Print the ticket that lets others join your run.

    A ticket is a string that holds the run's ID, this node's address and any buckets. Others pass it to
    `spikemesh join`. The node must be running, unless the run uses a bucket that others can reach.
    """
    from spikemesh.run.session import get_current_ticket

    print(get_current_ticket(RunFolder.open_existing(folder)))
