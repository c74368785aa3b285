"""`spikemesh pause`: stop training for a while, and go on serving others."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.cli.options import checked
from spikemesh.cli.render.text import shown
from spikemesh.run.config.parsing import typed
from spikemesh.run.config.times import parse_span
from spikemesh.run.folder import RunFolder
from spikemesh.run.pause import Pause


def pause(
    folder: Annotated[Path, typer.Argument(help="The node's folder.")],
    span: Annotated[
        str | None, typer.Option("--for", help="How long, such as 2h or 1h30m. Without: until `spikemesh resume`.")
    ] = None,
) -> None:
    """Stop training, and go on serving others. It lasts over restarts."""
    for_s = None if span is None else checked(parse_span, span, "--for")
    run, now_s = RunFolder.existing(folder), time.time()
    told = Pause(since_s=now_s, for_s=for_s)
    run.set_pause(told)
    who = "training" if run.is_running else "no node runs here; when one does, its training"
    print(f"{who} is paused {told.text(now_s)}; `spikemesh resume {typed(shown(folder))}` goes on")
