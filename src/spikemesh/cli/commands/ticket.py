"""`spikemesh ticket`: print the ticket with which others can join a run."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from spikemesh.cli.options import FOLDER_ARGUMENT
from spikemesh.run.folder import RunFolder


def ticket(folder: Annotated[Path, FOLDER_ARGUMENT]) -> None:
    """Print the ticket that lets others join your run.

    A ticket is an invitation string that others pass to `spikemesh join`. It holds the run's ID, this node's address
    and the address of any shared storage that was set with --bucket. The node must be running, unless others can reach
    that storage.
    """
    from spikemesh.run.session import get_current_ticket

    print(get_current_ticket(RunFolder.open_existing(folder)))
