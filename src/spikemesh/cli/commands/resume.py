"""`spikemesh resume`: go on training after `spikemesh pause`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from spikemesh.cli.render.text import shown
from spikemesh.run.config.parsing import typed
from spikemesh.run.folder import RunFolder


def resume(folder: Annotated[Path, typer.Argument(help="The node's folder.")]) -> None:
    """Go on training after a pause."""
    run = RunFolder.existing(folder)
    was_paused = run.pause() is not None
    run.set_pause(None)
    if not was_paused:
        print(f"it was not paused; `spikemesh status {typed(shown(folder))}` says what it does")
    elif run.is_running:
        print("training goes on where it stopped")
    else:
        print(f"no longer paused; start the node with `spikemesh join {typed(shown(folder))}`")
