"""The options and the advice about a site, which `spikemesh init --public` and `spikemesh site` share."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.render.text import escape_name
from spikemesh.utils.units import quote_path

if TYPE_CHECKING:
    from spikemesh.ui.site.folder import Draft


def _option(name: str, metavar: str, help: str, **kwargs: Any) -> Any:
    return typer.Option(name, metavar=metavar, help=help, rich_help_panel="The site of a public run", **kwargs)


ORGANIZER_OPTION = _option("--organizer", "NAME", "Who organizes the run.")
PURPOSE_OPTION = _option("--purpose", "TEXT", "What the model is for, in a sentence or two.")
CONTACT_OPTION = _option("--contact", "ADDRESS", "Your email address, or an HTTPS URL.")
LICENSE_OPTION = _option("--license", "NAME", "The trained model's license, such as Apache-2.0.")
SOURCE_URL_OPTION = _option("--source-url", "URL", "Where volunteers can read the code that they would run.")
MODEL_URL_OPTION = _option("--model-url", "URL", "Where to download or try the model.")
SITE_OPTION = _option("--site", "DIR", "New or empty folder for the site. Default: FOLDER-site.", file_okay=False)
WHEELS_OPTION = _option(
    "--wheels",
    "URL|DIR",
    "The release of spikemesh that volunteers install. Default: the one that you have installed from.",
)
PACKAGE_OPTION = _option("--package", "PATH", "Project folder or wheel of your own model family. Can be repeated.")


def print_line(text: str) -> None:
    print(escape_name(text), flush=True)


def print_gaps(run: RunFolder, draft: Draft, path: Path) -> None:
    """Say what the site lacks for a volunteer to trust it and to join."""
    from spikemesh.lm.registry import BUILT_IN
    from spikemesh.ui.site.folder import has_installer

    command = f"spikemesh site {quote_path(run.path)}"
    if draft.release is None:
        problem = "keeps its old installer" if has_installer(path) else "has no installer"
        print_line(f"the site {problem}. Add a release (or `dist`, after `make wheel release`): {command} --wheels URL")
    if run.read_genesis().architecture not in BUILT_IN and not draft.packages.wheels:
        print_line(f"volunteers need your model's code. Add it to the installer: {command} --package PATH")
    about = draft.config.about
    if not about.organizer or not about.contact:
        print_line(f"tell volunteers who you are: {command} --organizer NAME --contact EMAIL")
