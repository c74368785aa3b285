"""`spikemesh site`: write or change the folder that recruits volunteers."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from spikemesh.errors import SpikemeshError, require_extras
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli import site_options
from spikemesh.ui.cli.arguments import usage_errors
from spikemesh.ui.cli.options import FOLDER_ARGUMENT


def site(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    organizer: Annotated[str | None, site_options.ORGANIZER_OPTION] = None,
    purpose: Annotated[str | None, site_options.PURPOSE_OPTION] = None,
    contact: Annotated[str | None, site_options.CONTACT_OPTION] = None,
    license: Annotated[str | None, site_options.LICENSE_OPTION] = None,
    source_url: Annotated[str | None, site_options.SOURCE_URL_OPTION] = None,
    model_url: Annotated[str | None, site_options.MODEL_URL_OPTION] = None,
    sample: Annotated[bool | None, typer.Option(help="Show text from the model. Default: --sample.")] = None,
    site_path: Annotated[Path | None, site_options.SITE_OPTION] = None,
    wheels: Annotated[str | None, site_options.WHEELS_OPTION] = None,
    package: Annotated[list[Path] | None, site_options.PACKAGE_OPTION] = None,
) -> None:
    """Write a public run's page and installer, for you to upload.

    The site is one folder without any secret, which works on any static host with HTTPS. `spikemesh init --public` has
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
    request = SiteRequest(about=about, has_sample=sample, path=site_path, wheels=wheels, packages=package or ())
    with usage_errors():
        draft = prepare_site(run, request, site_options.print_line)
    path = create_site(run, draft)
    site_options.print_gaps(run, draft, path)
    site_options.print_line(f"upload this folder to your static host: {path}")


def _require_organizer(run: RunFolder) -> None:
    from spikemesh.run.keys import load_admin_key
    from spikemesh.run.merged_weights import read_records

    roster = read_records(run.path).roster
    if run.read_node_id() not in roster.sealers and load_admin_key(roster.genesis) is None:
        raise SpikemeshError("only the admin's node or a sealer can write the site, because its ticket leads there.")
