"""`spikemesh demo`: train one model with several volunteer processes on this machine."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.cli.arguments import without_column_option
from spikemesh.cli.options import DATA_HELP, MAX_SEED, PRESET_HELP, complete_preset, parse_option
from spikemesh.errors import require_extras
from spikemesh.run.config.presets import DEFAULT_PRESET, load_preset


def demo(
    folder: Annotated[
        Path | None,
        typer.Option(
            file_okay=False,
            help="Folder for the volunteers and the report. Default: runs/demo, or runs/demo-SEED for a nonzero seed.",
        ),
    ] = None,
    data: Annotated[Path | None, typer.Option(help=f"Dataset to train on. {DATA_HELP}")] = None,
    seed: Annotated[
        int, typer.Option(min=0, max=MAX_SEED // 1000 - 1, help="Seed for the initial weights and the batch order.")
    ] = 0,
    preset: Annotated[str, typer.Option(help=PRESET_HELP, autocompletion=complete_preset)] = DEFAULT_PRESET,
    fresh: Annotated[bool, typer.Option("--fresh", help="Delete the demo in the folder and start over.")] = False,
    full: Annotated[
        bool, typer.Option("--full", help="Train for the preset's full length, even if that takes over 20 minutes.")
    ] = False,
) -> None:
    """Train a model with four volunteers on this machine.

    Each volunteer is a separate process that trains on a quarter of the dataset. Partway through, one volunteer is
    killed and restarted, and a fifth joins. At the end, the demo checks that all volunteers have the same weights.

    The demo also compares the trained model with two baselines: one volunteer training alone, and one process training
    on all the data. The results are written to report.html.

    Press Ctrl-C to stop. Run the same command again to resume.

    \b
    Examples:
      spikemesh demo
      spikemesh demo --data ./books --folder runs/books
    """
    require_extras("node", "train", "report")
    from spikemesh.demo.runner import run_demo

    folder = folder or Path("runs") / ("demo" if seed == 0 else f"demo-{seed}")
    if fresh or not (folder / "report.json").exists():
        parse_option(load_preset, preset, "--preset")  # Reject a bad preset before anything is deleted or written.
    command = " ".join(["spikemesh", *sys.argv[1:]])
    with without_column_option():
        run_demo(folder, data=data, seed=seed, preset=preset, fresh=fresh, full=full, command=command)
