"""`spikemesh demo`: train one model with several worker processes on this machine."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from spikemesh.errors import DataError, require_extras
from spikemesh.lm.presets import DEFAULT_PRESET, load_preset
from spikemesh.run.config.parsing import MAX_SEED
from spikemesh.ui.cli.arguments import usage_errors
from spikemesh.ui.cli.options import DASHBOARD_BIND_HELP, DATA_HELP, PRESET_HELP, complete_preset, start_dashboard


def demo(
    context: typer.Context,
    folder: Annotated[
        Path | None,
        typer.Option(
            file_okay=False,
            help="Folder for the workers and the report. Default: runs/demo, or runs/demo-SEED for a nonzero seed.",
        ),
    ] = None,
    data: Annotated[str | None, typer.Option(metavar="DATASET", help=f"Dataset to train on. {DATA_HELP}")] = None,
    seed: Annotated[int, typer.Option(min=0, max=MAX_SEED, help="Seed for the initial weights.")] = 0,
    preset: Annotated[str, typer.Option(help=PRESET_HELP, autocompletion=complete_preset)] = DEFAULT_PRESET,
    fresh: Annotated[bool, typer.Option("--fresh", help="Delete the demo in the folder and start over.")] = False,
    compare: Annotated[
        bool, typer.Option("--compare", help="Also train two baselines. A finished demo is not trained again.")
    ] = False,
    dashboard: Annotated[bool, typer.Option(help="Serve a live dashboard while the workers train.")] = True,
    dashboard_bind: Annotated[str | None, typer.Option(help=DASHBOARD_BIND_HELP, metavar="IP:PORT")] = None,
) -> None:
    """Train a model in a public run with five workers on this machine.

    Each worker is a separate process that joins with a ticket, and a dashboard shows the run live. One is a guest: it
    has no invite, so its updates are screened. Partway through, one worker is killed and later restarted, and the fifth
    joins. At the end, the demo checks that all workers have the same weights, evaluates the model, and writes
    report.html and report.json. With the default preset, this takes about 4 minutes on two cores.

    With --compare, the demo then trains two baselines. One trains on as many tokens as all workers together,
    and the other on as many as the busiest worker.

    If the folder holds a finished demo, the command only prints its results. Press Ctrl-C to stop. A stopped demo
    cannot be continued, so start over with --fresh.

    \b
    Examples:
      spikemesh demo
      spikemesh demo --compare
      spikemesh demo --data ./books --folder runs/books
    """
    require_extras("node", "train", "dashboard")
    from spikemesh.ui.demo.runner import run_demo
    from spikemesh.ui.demo.swarm import FOUNDER

    folder = folder or Path("runs") / ("demo" if seed == 0 else f"demo-{seed}")
    url = None
    if fresh or not (folder / "demo.json").exists():  # Reject bad options before anything is deleted or written.
        with usage_errors("--preset"):
            load_preset(preset)
        # The dashboard shows the founder, the worker whose folder holds the new run.
        url = start_dashboard(context, folder / FOUNDER, dashboard_bind) if dashboard else None
    try:
        run_demo(folder, data=data, seed=seed, preset=preset, fresh=fresh, compare=compare, dashboard_url=url)
    except DataError as error:
        if "column" in error.hint:  # The hint would suggest --column, which the demo does not have.
            raise DataError(f"{error.problem} This command reads only the column 'text', so rename yours.") from error
        raise
