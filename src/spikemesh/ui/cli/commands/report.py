"""`spikemesh report`: save a node's dashboard as one HTML file."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from spikemesh.ui.cli.options import FOLDER_ARGUMENT, require_new_file
from spikemesh.ui.cli.render.text import escape_name


def report(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    out: Annotated[Path, typer.Option("--out", "-o", help="The HTML file to write.")] = Path("report.html"),
    sample: Annotated[bool, typer.Option(help="Include text from the model, which may repeat its dataset.")] = True,
    force: Annotated[bool, typer.Option("--force", help="Overwrite the file if it exists.")] = False,
) -> None:
    """Save a node's dashboard as one HTML file.

    The file opens without a server or internet access. It has no tickets, paths or network addresses, so you can share
    it. The node may be running or stopped.

    \b
    Example:
      spikemesh report my-run -o my-run.html
    """
    from spikemesh.ui.dashboard import write_report

    if out.suffix.lower() not in (".html", ".htm"):
        raise typer.BadParameter(f"expected a name that ends in .html, got {escape_name(out)}", param_hint="--out")
    require_new_file(out, force=force)
    write_report(folder, out, with_sample=sample)
    print(f"wrote {escape_name(out)}")
