"""`spikemesh identity new`: replace a node's signing key."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.cli.options import FOLDER_ARGUMENT
from spikemesh.errors import require_extras
from spikemesh.run.config.parsing import quote_path
from spikemesh.run.folder import RunFolder


class Action(StrEnum):
    NEW = "new"


def identity(
    action: Annotated[Action, typer.Argument(metavar="new", help="The action. `new` is the only one.")],
    folder: Annotated[Path, FOLDER_ARGUMENT],
    give_up_founder: Annotated[
        bool,
        typer.Option(
            "--give-up-founder",
            help="Required if this node created the run, which makes it the founder. The new key lacks the founder's "
            "extra rights, such as removing other volunteers' updates. No command removes updates today.",
        ),
    ] = False,
) -> None:
    """Give a node a new signing key.

    A node signs its weight updates with its key, and two nodes must not share a key. Use this command after copying a
    node's folder or restoring the folder from a backup. With the new key, the node appears to others as a new
    volunteer. Its earlier updates stay in the model, and the old key is kept in the folder.

    \b
    Example:
      spikemesh identity new my-run
    """
    require_extras("node")
    from spikemesh.run.identity import renew_identity

    old_key_path, new_identity = renew_identity(RunFolder.open_existing(folder), give_up_founder=give_up_founder)
    print(f"{folder} now has the identity {new_identity.id.hex()}. Its old key is saved as {old_key_path.name}")
    print(f"start it with: spikemesh join {quote_path(folder)}")
