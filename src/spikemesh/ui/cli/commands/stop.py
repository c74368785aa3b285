"""`spikemesh stop`: end a node that runs in another terminal, as a service, or in a Python program."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from spikemesh.run.default_folder import find_default_folder
from spikemesh.run.folder import RunFolder
from spikemesh.run.stop import stop_node
from spikemesh.ui.cli.options import NODE_ARGUMENT
from spikemesh.ui.cli.render.text import escape_name
from spikemesh.utils.files.lock import is_locked


def stop(folder: Annotated[Path | None, NODE_ARGUMENT] = None) -> None:
    """Stop a running node, and wait until it has saved its progress.

    This is like Ctrl-C in the node's own terminal. A Python program that has started the node keeps running, and a
    script that uses `spikemesh.attach` then trains alone.
    """
    folder = folder or find_default_folder()
    if not is_locked(folder):
        if RunFolder(folder).read_origin() is None:
            RunFolder.open_existing(folder)  # A mistyped name must not look like success.
        print(f"the node in {escape_name(folder)} is not running")
        return
    print(f"stopping the node in {escape_name(folder)}, which may take a few minutes for a large model", flush=True)
    stop_node(folder)
    print("the node has stopped")
