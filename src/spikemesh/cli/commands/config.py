"""`spikemesh settings`: what a node was told once, and taking it back."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from spikemesh.cli.options import checked
from spikemesh.cli.render.text import shown
from spikemesh.run.config.node_config import to_toml
from spikemesh.run.folder import RunFolder


def config(
    folder: Annotated[Path, typer.Argument(help="The node's folder.")],
    drop: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME", help="Take a setting back, as relay, or one of several, as bucket=URL. Repeat it for more."
        ),
    ] = None,
) -> None:
    """Show what a node was told, or take it back.

    It goes by what `spikemesh join` was told last.
    """
    run = RunFolder.existing(folder)
    known = run.settings()
    for name in drop or ():
        known = checked(known.without, name, "--drop")
    if drop:
        run.set_settings(known)
    print("\n".join(map(shown, to_toml(known).splitlines())))
    if drop and run.is_running:
        print("# A node runs here: it goes by this from its next start on.")
