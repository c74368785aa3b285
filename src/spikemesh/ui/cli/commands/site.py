"""`spikemesh site`: write, change or publish the folder that recruits volunteers."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from spikemesh.errors import PublishFailed, SpikemeshError, StoreBusy, require_extras
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.arguments import usage_errors
from spikemesh.ui.cli.options import FOLDER_ARGUMENT
from spikemesh.ui.cli.render.text import print_line
from spikemesh.utils.system.process import treat_termination_as_interrupt
from spikemesh.utils.units import quote_path

if TYPE_CHECKING:
    from spikemesh.ui.site.folder import Draft
    from spikemesh.ui.site.publish import Publishing


def site(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    organizer: Annotated[str | None, typer.Option(metavar="NAME", help="Who organizes the run.")] = None,
    purpose: Annotated[str | None, typer.Option(help="What the model is for, in a sentence or two.")] = None,
    contact: Annotated[str | None, typer.Option(metavar="ADDRESS", help="Your email address, or an HTTPS URL.")] = None,
    license: Annotated[str | None, typer.Option(help="The trained model's license, such as Apache-2.0.")] = None,
    source_url: Annotated[str | None, typer.Option(metavar="URL", help="Where volunteers can read the code.")] = None,
    model_url: Annotated[str | None, typer.Option(metavar="URL", help="Where to download or try the model.")] = None,
    sample: Annotated[bool | None, typer.Option(help="Show the model's text. Default: if the data is public.")] = None,
    prompt: Annotated[list[str] | None, typer.Option(help="What the model continues there. Can be repeated.")] = None,
    publish_git: Annotated[
        str | None, typer.Option(metavar="URL", help="Regularly push the site to a new branch of this repository.")
    ] = None,
    publish: Annotated[
        str | None, typer.Option(metavar="COMMAND", help="Or regularly run this in the site's folder, without a shell.")
    ] = None,
    publish_minutes: Annotated[int | None, typer.Option(min=1, help="How often to publish. Default: 15.")] = None,
    wheels: Annotated[
        str | None, typer.Option(metavar="URL|DIR", help="The release that volunteers install. Default: yours.")
    ] = None,
    package: Annotated[
        list[Path] | None, typer.Option(help="Project folder or wheel of your own model family. Can be repeated.")
    ] = None,
) -> None:
    """Write a public run's page and installer, and publish them.

    The site, FOLDER-site, holds no secret, and works on any static host with HTTPS. `spikemesh init --public` has
    already written it, and your running node keeps it current. Use this command to change it, even while the node runs.
    Options that you leave out keep their values, and an empty text removes one.

    Once you have said how to publish the site, this command does so at once, and your running node does so regularly.

    \b
    Examples:
      spikemesh site my-run --organizer Ada --contact ada@example.org
      spikemesh site my-run --publish-git git@github.com:ada/my-run.git
      spikemesh site my-run --model-url https://huggingface.co/ada/my-model
    """
    run = RunFolder.open_existing(folder)
    require_extras("node")
    from spikemesh.lm.registry import has_family
    from spikemesh.ui.site.folder import SiteRequest, create_site, prepare_site
    from spikemesh.ui.site.publish import choose_publishing, write_publishing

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
    request = SiteRequest(about=about, has_sample=sample, prompts=prompt or (), wheels=wheels, packages=package or ())
    with usage_errors():
        publishing = choose_publishing(run, command=publish, git_url=publish_git, period_minutes=publish_minutes)
        draft = prepare_site(run, request, print_line)
    path = create_site(run, draft)
    write_publishing(run, publishing)
    print_gaps(run, draft, path)
    if publishing is None:
        print_line(f"upload this folder to your static host: {path}")
        print_line("to have your node do that regularly, add --publish-git URL or --publish COMMAND")
    else:
        _publish_now(run, publishing)


def _publish_now(run: RunFolder, publishing: Publishing) -> None:
    """Publish the site as the node will, so that the organizer sees a missing login now."""
    from spikemesh.ui.site.git import get_branch
    from spikemesh.ui.site.publish import publish_site, read_output

    print_line(f"pushing the site to the branch {get_branch(run)}" if publishing.git_url else "running your command")
    treat_termination_as_interrupt()  # The command has its own session, so only this process can end it.
    try:
        publish_site(run, publishing)
    except PublishFailed as error:
        for line in read_output(run).splitlines():
            print_line(line)
        hint = "The options are saved, and your running node keeps trying."
        raise SpikemeshError(f"could not publish the site: {error.problem}", hint=hint) from error
    except StoreBusy:
        print_line("an upload is under way already, so your changes go out with the next one")
    else:
        print_line(f"published. Your running node repeats that every {publishing.period_minutes} min")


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
    from spikemesh.run.merged_weights import read_records
    from spikemesh.swarm.transport.relays import PUBLIC_TERMS, resolve_relays
    from spikemesh.ui.dashboard.public_samples import list_prompts
    from spikemesh.ui.site.folder import has_installer

    command = f"spikemesh site {quote_path(run.path)}"
    if draft.release is None:
        problem = "keeps its old installer" if has_installer(path) else "has no installer"
        print_line(f"the site {problem}. Add a release (or `dist`, after `make wheel release`): {command} --wheels URL")
    if run.read_genesis().architecture not in BUILT_IN and not draft.packages.wheels:
        print_line(f"volunteers need your model's code. Add its package to the installer: {command} --package PATH")
    if draft.config.has_sample is None and not list_prompts(run, draft.config, read_records(run.path).roster):
        print_line(
            f"the page shows no text from the model, which could repeat your data. To show it: {command} --sample"
        )
    about = draft.config.about
    if not about.organizer or not about.contact:
        print_line(f"tell volunteers who you are: {command} --organizer NAME --contact EMAIL")
    config = run.read_config()
    if resolve_relays(config.relay or run.read_ticket_relays(), config.bind).is_public:
        print_line(
            f"before you post the link: volunteers find you through iroh's public relays, which {PUBLIC_TERMS}. For a "
            f"large or long run, use your own: spikemesh config {quote_path(run.path)} --set relay=URL"
        )
