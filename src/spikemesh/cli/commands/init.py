"""`spikemesh init`: describe a new run, make its start, and found a node's folder for it."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.cli.options import BUCKET_OPTION, COLUMN_OPTION, DATA_HELP, MAX_SEED, PRESET_HELP, bucket_urls, checked
from spikemesh.cli.render.text import shown as shown_name
from spikemesh.errors import require
from spikemesh.report.progress import shown_progress
from spikemesh.run.config.node_config import said_of_text
from spikemesh.run.config.parsing import check_run_name, typed
from spikemesh.run.config.presets import DEFAULT_PRESET, find_preset, parse_settings, show_preset, with_rounds
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.events import TextFound


def init(
    folder: Annotated[
        Path | None,
        typer.Argument(metavar="FOLDER", file_okay=False, help="A new folder; your node of the run will live there."),
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option(help=f"Text to calibrate on, and for your node to train on: {DATA_HELP}"),
    ] = None,
    column: Annotated[str, COLUMN_OPTION] = "text",
    name: Annotated[str, typer.Option(help="What people call the run.")] = "spikemesh",
    model: Annotated[
        Path | None,
        typer.Option(
            "--from",
            help="Go on from the merged model of another run's folder, or from a model file, with its settings. A "
            "run's recipe is kept too, unless --preset names another.",
        ),
    ] = None,
    preset: Annotated[str | None, typer.Option(help=PRESET_HELP, show_default=DEFAULT_PRESET)] = None,
    changes: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="NAME=VALUE", help="Change a setting, as model.width=256. Repeat it for more."),
    ] = None,
    shown: Annotated[
        str | None,
        typer.Option("--show", metavar="PRESET", help="Print a preset with all settings, as a TOML file, and end."),
    ] = None,
    seed: Annotated[int, typer.Option(min=0, max=MAX_SEED, help="The same seed gives the same start.")] = 0,
    rounds: Annotated[
        int | None,
        typer.Option(help="Contributions of one volunteer after which the run ends: --set recipe.num_rounds."),
    ] = None,
    bucket: Annotated[list[str] | None, BUCKET_OPTION] = None,
) -> None:
    """Create a run: its model, its rules and its start. `spikemesh join FOLDER` then starts its first node."""
    settings = checked(partial(with_rounds, checked(parse_settings, changes or (), "--set")), rounds, "--rounds")
    if shown is not None:
        print(checked(partial(show_preset, settings=settings), shown), end="")
        return
    if folder is None:
        raise typer.BadParameter("expected a new folder for your node of the run", param_hint="FOLDER")
    name = checked(check_run_name, name, "--name")
    require("node", "train")
    run, buckets = RunFolder(folder), bucket_urls(bucket)
    run.require_new()
    if model is not None:
        _go_on(run, model, data, preset=preset, settings=settings, name=name)
    else:
        _begin(run, data, column=column, preset=preset or DEFAULT_PRESET, settings=settings, name=name, seed=seed)
    print(f"run {run.run_id().hex()} in {folder}")
    print(f"start its first node with: spikemesh join {typed(folder)}")
    if buckets:
        from spikemesh.run.create import put_into_buckets

        print(f"ticket {put_into_buckets(run, buckets)}")


def _go_on(
    run: RunFolder, source: Path, data: Path | None, *, preset: str | None, settings: Mapping[str, object], name: str
) -> None:
    if data is not None:
        raise typer.BadParameter("a start is calibrated on text, and that of --from is trained; leave --data out")
    from spikemesh.run.create import Trained, continue_run

    model = checked(partial(Trained.read, preset=preset, settings=settings), source)
    with shown_progress() as progress:
        continue_run(run, model, name=name, progress=progress)


def _begin(
    run: RunFolder,
    data: Path | None,
    *,
    column: str,
    preset: str,
    settings: Mapping[str, object],
    name: str,
    seed: int,
) -> None:
    from spikemesh.train import Corpus

    with shown_progress() as progress:
        corpus = Corpus.load(data, column=column, progress=progress)
    if data is not None:
        print("\n".join(map(shown_name, str(TextFound.of(corpus)).split("\n"))))
    config, _ = checked(partial(find_preset, settings=settings), preset)
    from spikemesh.run.create import create_run  # loads torch

    with shown_progress() as progress:
        made = create_run(
            run,
            data=corpus,
            name=name,
            preset=preset,
            seed=seed,
            settings=settings,
            said=said_of_text(data, column),
            progress=progress,
        )
    if made != config:
        ours, usual = (sum(one.num_coordinates for one in each.graph.table()) for each in (made, config))
        print(f"this text is not ASCII, so all bytes have their synapses: {ours:,} numbers to train, not {usual:,}")
