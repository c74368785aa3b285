"""`spikemesh dashboard`: serve a live web page about a node."""

from __future__ import annotations

import contextlib
import signal
import threading
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.options import DASHBOARD_BIND_HELP, FOLDER_ARGUMENT, start_dashboard


def dashboard(
    context: typer.Context,
    folder: Annotated[Path, FOLDER_ARGUMENT],
    bind: Annotated[str | None, typer.Option(help=DASHBOARD_BIND_HELP, metavar="IP:PORT")] = None,
) -> None:
    """Show a node live in a web page.

    The page shows the node's health, the loss, whether the replicas agree, the members' contributions and samples from
    the model. It is read-only and needs no internet access. The node may be stopped, and the page follows it when it
    starts again. Prometheus metrics are at /metrics.

    \b
    Examples:
      spikemesh dashboard my-run
      spikemesh dashboard my-run --bind 127.0.0.1:9000
    """
    RunFolder.open_existing(folder)
    print(f"dashboard {start_dashboard(context, folder, bind)}\nPress Ctrl-C to stop.", flush=True)
    _wait_for_stop_signal()


def _wait_for_stop_signal() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt):
        threading.Event().wait()
