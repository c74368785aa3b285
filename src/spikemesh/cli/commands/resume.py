"""`spikemesh resume`: continue training after `spikemesh pause`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from spikemesh.cli.options import FOLDER_ARGUMENT
from spikemesh.cli.render.text import escape_name
from spikemesh.run.config.parsing import quote_path
from spikemesh.run.folder import RunFolder


def resume(folder: Annotated[Path, FOLDER_ARGUMENT]) -> None:
    """Resume training after a pause."""
    run = RunFolder.open_existing(folder)
    was_paused = run.read_pause() is not None
    run.write_pause(None)
    if not was_paused:
        print(f"the node was not paused. See `spikemesh status {quote_path(escape_name(folder))}` for its state")
    elif run.is_running:
        print("training resumed")
    else:
        print(f"no longer paused. Start the node with `spikemesh join {quote_path(escape_name(folder))}`")
