"""`spikemesh demo`: train a public run with an organizer and three guests on this machine."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from spikemesh.errors import require_extras


def demo(
    folder: Annotated[
        Path | None,
        typer.Option(
            file_okay=False, help="New folder for the nodes. Default: runs/demo, then runs/demo-2, and so on."
        ),
    ] = None,
) -> None:
    """Train a small model in a public run on this machine.

    Three guests join with the public ticket, and train on the source code of Python's standard library. The organizer's
    node screens and merges their updates. Each node is a separate process. One guest is killed and restarted, and one
    joins late. You can watch on the run's public page and on the organizer's dashboard.

    At the end, the demo checks that all nodes have the same weights, and shows what the model has learned. It takes
    about two minutes on two cores. Press Ctrl-C to stop it.

    \b
    Examples:
      spikemesh demo
    """
    require_extras("node", "train", "dashboard")
    from spikemesh.ui.demo.runner import choose_folder, run_demo

    run_demo(folder or choose_folder())
