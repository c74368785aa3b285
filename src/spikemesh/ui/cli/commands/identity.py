"""`spikemesh identity new`: replace a node's signing key."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.errors import require_extras
from spikemesh.run.config.parsing import quote_path
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.options import FOLDER_ARGUMENT


class Action(StrEnum):
    NEW = "new"


def identity(
    action: Annotated[Action, typer.Argument(metavar="new", help="The action. `new` is the only one.")],
    folder: Annotated[Path, FOLDER_ARGUMENT],
) -> None:
    """Give a node a new signing key.

    A node signs its weight updates with its key, and peers identify it by that key. Use this command after copying a
    node's folder, or to join again with a new ticket after a ban. The node then appears to others as a new volunteer.
    Its earlier updates stay in the model, and the old key is kept in the folder.

    \b
    Example:
      spikemesh identity new my-run
    """
    require_extras("node")
    from spikemesh.run.keys import renew_identity
    from spikemesh.run.merged_weights import read_records
    from spikemesh.swarm.node import Identity

    run = RunFolder.open_existing(folder)
    was_admin = read_records(folder).head.manifest.admin_node == Identity.load_or_create(folder).id
    old_key_path, new_identity = renew_identity(run)
    print(f"{folder} now has the identity {new_identity.id.hex()}. Its old key is saved as {old_key_path.name}")
    if was_admin:
        print(f"unless a copy remains the admin's node, run: spikemesh sync {quote_path(folder)} --take-over")
    print(f"start it with: spikemesh join {quote_path(folder)}")
