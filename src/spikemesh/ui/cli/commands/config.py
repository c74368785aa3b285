"""`spikemesh config`: show or reset a node's saved options."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from spikemesh.run.config.node_config import to_toml
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.options import FOLDER_ARGUMENT, parse_option
from spikemesh.ui.cli.render.text import escape_name


def config(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    unset: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="Reset an option of `join`, such as relay, to its default. To remove just one of several buckets, "
            "pass bucket=URL. Can be repeated.",
        ),
    ] = None,
) -> None:
    """Show or reset a node's saved options.

    `spikemesh join` saves its options in the node's folder and reuses them on later starts. To change an option, pass
    it to `spikemesh join` again.

    \b
    Examples:
      spikemesh config my-run
      spikemesh config my-run --unset relay
    """
    run = RunFolder.open_existing(folder)
    node_config = run.read_config()
    for name in unset or ():
        node_config = parse_option(node_config.without_option, name, "--unset")
    if unset:
        run.write_config(node_config)
    print("\n".join(map(escape_name, to_toml(node_config).splitlines())))
    if unset and run.is_running:
        print("# The node is running. The change takes effect at its next start.")
