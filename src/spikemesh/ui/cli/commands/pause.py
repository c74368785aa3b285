"""`spikemesh pause`: stop training while the node keeps serving its peers.

The command only writes a file into the node's folder. The worker looks for that file between training steps.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.run.config.parsing import parse_duration
from spikemesh.run.default_folder import find_default_folder
from spikemesh.run.folder import RunFolder
from spikemesh.run.pause import Pause
from spikemesh.ui.cli.arguments import usage_errors
from spikemesh.ui.cli.options import NODE_ARGUMENT


def pause(
    folder: Annotated[Path | None, NODE_ARGUMENT] = None,
    duration: Annotated[
        str | None,
        typer.Option(
            "--for", metavar="DURATION", help="How long to pause, such as 2h or 1h30m. Default: until you resume."
        ),
    ] = None,
) -> None:
    """Pause training. The node keeps exchanging updates with its peers.

    The pause stays in effect if the node restarts. End it with `spikemesh resume`.

    \b
    Example:
      spikemesh pause my-run --for 2h
    """
    folder = folder or find_default_folder()
    with usage_errors("--for"):
        for_s = None if duration is None else parse_duration(duration)
    run = RunFolder.open_existing(folder)
    now_s = time.time()
    request = Pause(since_s=now_s, for_s=for_s)
    run.write_pause(request)
    prefix = "" if run.is_running else "the node is not running. Once it starts, "
    print(f"{prefix}{request.describe(folder, now_s)}")
