"""`spikemesh site`: write or change the folder that recruits volunteers."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from spikemesh.errors import SpikemeshError, require_extras
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.arguments import usage_errors
from spikemesh.ui.cli.options import FOLDER_ARGUMENT
from spikemesh.ui.cli.render.text import print_line
from spikemesh.utils.units import quote_path

if TYPE_CHECKING:
    from spikemesh.ui.site.folder import Draft


def site(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    organizer: Annotated[str | None, typer.Option(metavar="NAME", help="Who organizes the run.")] = None,
    purpose: Annotated[str | None, typer.Option(help="What the model is for, in a sentence or two.")] = None,
    contact: Annotated[str | None, typer.Option(metavar="ADDRESS", help="Your email address, or an HTTPS URL.")] = None,
    license: Annotated[str | None, typer.Option(help="The trained model's license, such as Apache-2.0.")] = None,
    source_url: Annotated[str | None, typer.Option(metavar="URL", help="Where volunteers can read the code.")] = None,
    model_url: Annotated[str | None, typer.Option(metavar="URL", help="Where to download or try the model.")] = None,
    sample: Annotated[bool | None, typer.Option(help="Show text from the model. Default: --sample.")] = None,
    wheels: Annotated[
        str | None, typer.Option(metavar="URL|DIR", help="The release that volunteers install. Default: yours.")
    ] = None,
    package: Annotated[
        list[Path] | None, typer.Option(help="Project folder or wheel of your own model family. Can be repeated.")
    ] = None,
) -> None:
    """Write a public run's page and installer, for you to upload.

    The site, FOLDER-site, holds no secret, and works on any static host with HTTPS. `spikemesh init --public` has
    already written it, and your running node keeps it current. Use this command to change it, even while the node runs.
    Options that you leave out keep their values, and an empty text removes one.

    \b
    Examples:
      spikemesh site my-run --organizer Ada --contact ada@example.org
      spikemesh site my-run --model-url https://huggingface.co/ada/my-model
    """
    run = RunFolder.open_existing(folder)
    require_extras("node")
    from spikemesh.lm.registry import has_family
    from spikemesh.ui.site.folder import SiteRequest, create_site, prepare_site

    genesis = run.read_genesis()
    if not genesis.is_public or not has_family(genesis):
        raise SpikemeshError("only a run that was created with `init --public` can have a site.")
    _require_organizer(run)
    about = {
        "organizer": organizer,
        "purpose": purpose,
        "contact": contact,
        "license": license,
        "source_url": source_url,
        "model_url": model_url,
    }
    request = SiteRequest(about=about, has_sample=sample, wheels=wheels, packages=package or ())
    with usage_errors():
        draft = prepare_site(run, request, print_line)
    path = create_site(run, draft)
    print_gaps(run, draft, path)
    print_line(f"upload this folder to your static host: {path}")


def _require_organizer(run: RunFolder) -> None:
    from spikemesh.run.keys import load_admin_key
    from spikemesh.run.merged_weights import read_records

    roster = read_records(run.path).roster
    if run.read_node_id() not in roster.sealers and load_admin_key(roster.genesis) is None:
        raise SpikemeshError(
            "only the admin's node or an aggregator can write the site, because its ticket leads there."
        )


def print_gaps(run: RunFolder, draft: Draft, path: Path) -> None:
    """Say what the site lacks for a volunteer to trust it and to join."""
    from spikemesh.lm.registry import BUILT_IN
    from spikemesh.ui.site.folder import has_installer

    command = f"spikemesh site {quote_path(run.path)}"
    if draft.release is None:
        problem = "keeps its old installer" if has_installer(path) else "has no installer"
        print_line(f"the site {problem}. Add a release (or `dist`, after `make wheel release`): {command} --wheels URL")
    if run.read_genesis().architecture not in BUILT_IN and not draft.packages.wheels:
        print_line(f"volunteers need your model's code. Add its package to the installer: {command} --package PATH")
    about = draft.config.about
    if not about.organizer or not about.contact:
        print_line(f"tell volunteers who you are: {command} --organizer NAME --contact EMAIL")
