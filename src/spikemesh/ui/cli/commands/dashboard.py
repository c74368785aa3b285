"""`spikemesh dashboard`: serve a live web page about a node, or save it as one HTML file."""

from __future__ import annotations

import contextlib
import os
import time
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.errors import require_extras
from spikemesh.run.default_folder import find_default_folder
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.arguments import refuse_options, usage_errors
from spikemesh.ui.cli.dashboard_link import offer_dashboard
from spikemesh.ui.cli.options import NODES_ARGUMENT, require_new_file
from spikemesh.ui.cli.render.text import escape_name
from spikemesh.utils.system.process import INTERRUPT_POLL_S, treat_termination_as_interrupt

BIND_HELP = (
    "Address of the dashboard. Default: 127.0.0.1, with a port of this node's own. Any other IP address needs a "
    "secret token in the environment variable SPIKEMESH_DASHBOARD_TOKEN, which makes the page read-only."
)

_report_option = partial(typer.Option, rich_help_panel="Save a report")


def dashboard(
    context: typer.Context,
    folders: Annotated[list[Path] | None, NODES_ARGUMENT] = None,
    bind: Annotated[str | None, typer.Option(help=BIND_HELP, metavar="IP:PORT")] = None,
    report: Annotated[
        Path | None, _report_option(metavar="FILE", help="Save the page as this HTML file instead of serving it.")
    ] = None,
    sample: Annotated[
        bool | None, _report_option(help="Include text from the model. The default is yes if the dataset is public.")
    ] = None,
    force: Annotated[bool, _report_option("--force", help="Overwrite the file if it exists.")] = False,
) -> None:
    """Show a node live in a web page, or save that page.

    The page says what the node is doing, and lets you pause it, limit it and try the model. Its details have the loss,
    the members and whether the replicas agree. It needs no internet access. The node may be stopped, and the page
    follows it when it starts again. Prometheus metrics are at /metrics.

    With several folders, the page has a table of their runs, and draws their curves together.

    A report is the same page as one file, which opens without a server. It has no tickets, paths or network addresses,
    so you can share it.

    \b
    Examples:
      spikemesh dashboard my-run
      spikemesh dashboard runs/a runs/b
      spikemesh dashboard my-run --bind 127.0.0.1:9000
      spikemesh dashboard my-run --report my-run.html
    """
    folders = folders or [find_default_folder()]
    if report is None:
        refuse_options(context, ["sample", "force"], "applies only with --report")
        # A guest that still waits for its run has a dashboard too.
        if len(folders) > 1 or RunFolder(folders[0]).read_origin() is None:
            _check_runs(folders)
        _start_server(context, folders, bind)
        print("Press Ctrl-C to stop.", flush=True)
        _wait_for_stop_signal()
        return

    from spikemesh.ui.dashboard import write_report

    refuse_options(context, ["bind"], "cannot be combined with --report")
    _check_runs(folders)
    if report.suffix.lower() not in (".html", ".htm"):
        raise typer.BadParameter(
            f"expected a name that ends in .html, got {escape_name(report)}", param_hint="--report"
        )
    require_new_file(report, force=force)
    write_report(folders, report, with_sample=sample)
    print(f"wrote {escape_name(report)}")


def _check_runs(folders: list[Path]) -> None:
    for folder in folders:
        RunFolder.open_existing(folder)


def _start_server(context: typer.Context, folders: list[Path], bind: str | None) -> None:
    """Serve the dashboard of `folders` until the subcommand ends, and print its URL without the token."""
    require_extras("dashboard", what="the dashboard")
    from spikemesh.ui.dashboard import serve_dashboard
    from spikemesh.ui.dashboard.server import check_access

    token = os.environ.get("SPIKEMESH_DASHBOARD_TOKEN") or None
    with usage_errors():
        check_access(bind, token)
    url = context.with_resource(serve_dashboard(folders, bind, token))
    if token is None:
        print(offer_dashboard(url, may_open=True))
    else:
        print(f"dashboard {url.partition('?')[0]}?token=$SPIKEMESH_DASHBOARD_TOKEN")


def _wait_for_stop_signal() -> None:
    treat_termination_as_interrupt()
    with contextlib.suppress(KeyboardInterrupt):
        while True:
            time.sleep(INTERRUPT_POLL_S)
