"""`spikemesh config`: show or change a node's saved options, replace its signing key, or release its pins."""

from __future__ import annotations

import inspect
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.errors import StoreError, require_extras
from spikemesh.notices import fill_in_folder
from spikemesh.run.config.limits import LIMITS
from spikemesh.run.config.node_config import DESCRIPTIONS, FILE_NAME, to_toml
from spikemesh.run.default_folder import find_default_folder
from spikemesh.run.folder import RunFolder
from spikemesh.run.restore import points
from spikemesh.ui.cli.arguments import refuse_options, usage_errors
from spikemesh.ui.cli.options import NODE_ARGUMENT, parse_node_options
from spikemesh.ui.cli.render.text import escape_name
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.units import quote_path


def config(
    context: typer.Context,
    folder: Annotated[Path | None, NODE_ARGUMENT] = None,
    assignments: Annotated[
        list[str] | None, typer.Option("--set", metavar="NAME=VALUE", help="Change an option. Can be repeated.")
    ] = None,
    unset: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="Reset an option, such as relay, to its default. To remove just one of several buckets, "
            "pass bucket=URL. Can be repeated.",
        ),
    ] = None,
    new_identity: Annotated[
        bool,
        typer.Option(
            "--new-identity",
            help="Give the node a new signing key. Use this after copying a node's folder, or to join again with a new "
            "ticket after a ban. Peers then see a new node. Its earlier updates stay in the model, and the old key is "
            "kept in the folder.",
        ),
    ] = False,
    release_pins: Annotated[
        bool,
        typer.Option(
            "--release-pins",
            help="Release the node's pinned restore points, once you know that the model is good. They then rotate "
            "like the others, and are usually deleted when the next one is saved.",
        ),
    ] = False,
) -> None:
    """Show or change a node's saved options, replace its key, or release its pins.

    The limits max-load, hours, yield-gpu, only-idle and monthly-gb apply at once, and other options from the node's
    next start. If you have no node yet, pass --set to `spikemesh join`.

    \b
    Examples:
      spikemesh config my-run
      spikemesh config my-run --set keep-gb=1 --unset hours
      spikemesh config my-run --new-identity
    """
    folder = folder or find_default_folder()
    if new_identity:
        refuse_options(context, ["assignments", "unset", "release_pins"], "cannot be combined with --new-identity")
        _replace_key(folder)
        return
    run = RunFolder.open_existing(folder)
    if release_pins:
        refuse_options(context, ["assignments", "unset"], "cannot be combined with --release-pins")
        _release_pins(folder)
        return
    if unset or assignments:
        with usage_errors():
            _change_options(run, unset or [], parse_node_options(assignments))
    node_config = run.read_config()
    for line in to_toml(node_config).splitlines():
        print(escape_name(line))
    if (unset or assignments) and run.is_running:
        print(f"# The node is running. {', '.join(LIMITS)} apply at once,")
        print("# and other changes take effect at its next start.")


# The help ends with all options. The \b stops Click from rewrapping their lines.
config.__doc__ = f"{inspect.getdoc(config)}\n\n\b\nNames for --set and --unset:" + "".join(
    f"\n  {name:<16}  {description}" for name, description in DESCRIPTIONS.items()
)


def _change_options(run: RunFolder, names: list[str], values: dict[str, object]) -> None:
    """Reset `names`, and then apply `values`. This repairs `config.toml` if that covers all of its invalid options."""
    try:
        node_config = run.read_config()
    except StoreError:
        node_config = run.read_config(lambda name: name not in names and name not in values)
        names = [name for name in names if "=" in name]  # Only `bucket=URL` remains to be done.
    for name in names:
        node_config = node_config.without_option(name)
    write_file_atomic(run.path / FILE_NAME, to_toml(node_config.with_options(values)).encode())


def _release_pins(folder: Path) -> None:
    released = points.release_pins(folder)
    for point in released:
        print(f"released {escape_name(point.path)}")
    if not released:
        print("no restore point is pinned")


def _replace_key(folder: Path) -> None:
    require_extras("node")
    from spikemesh.run.keys import renew_identity
    from spikemesh.run.merged_weights import read_records
    from spikemesh.swarm.identity import Identity

    run = RunFolder.open_existing(folder)
    roster = read_records(folder).roster
    old_id = run.read_node_id() or Identity.load_or_create(folder).id
    old_key_path, new_identity = renew_identity(run)
    note = "" if old_key_path is None else f". Its old key is saved as {old_key_path.name}"
    print(f"{folder} now has the identity {new_identity.id.hex()}{note}")
    if old_id in roster.sealers:
        title = roster.genesis.sealer_title
        command = f"{title.command} FOLDER {new_identity.id.hex()}"
        print(f"the new key is not {title.with_article}. The admin can name it with: {fill_in_folder(command, folder)}")
        print(f"and remove the old one with: {fill_in_folder(title.format_removal(old_id.hex()), folder)}")
    if old_id in roster.banned and not roster.genesis.is_public:  # The ban has also revoked its invite.
        print(f"get a new ticket, and start it with: spikemesh join TICKET --folder {quote_path(folder)}")
    else:
        print(f"start it with: spikemesh join {quote_path(folder)}")
