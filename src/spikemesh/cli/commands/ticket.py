"""`spikemesh ticket`: print the ticket with which others can join a run."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from spikemesh.cli.options import FOLDER_ARGUMENT
from spikemesh.run.folder import RunFolder


def ticket(folder: Annotated[Path, FOLDER_ARGUMENT]) -> None:
    """Print the ticket that lets others join your run.

    A ticket is an invitation string that others pass to `spikemesh join`. It holds the run's ID and this node's
    address. A newcomer connects to that address, so the node must be running.

    If the node uses shared storage (`join --bucket`), the ticket also holds the storage's address. A newcomer who can
    reach that storage can join even while the node is stopped.
    """
    from spikemesh.run.session import get_current_ticket

    print(get_current_ticket(RunFolder.open_existing(folder)))
