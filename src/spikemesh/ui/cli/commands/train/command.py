"""`spikemesh train`: create a run, train it on this machine alone, and exit. `models/trials` does the work."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.errors import require_extras
from spikemesh.lm.presets import DEFAULT_PRESET
from spikemesh.notices import Notice
from spikemesh.run.config.parsing import MAX_REHEARSED_GUESTS, MAX_SEED
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.arguments import usage_errors
from spikemesh.ui.cli.options import (
    ACCEPT_DATA_OPTION,
    COLUMN_HELP,
    DATA_FORMATS_HELP,
    FAMILY_OPTION,
    LIKE_OPTION,
    PRESET_HELP,
    RUN_NAME_OPTION,
    SET_OPTION,
    check_threads,
    complete_device,
    complete_preset,
    join_columns,
    parse_preset_overrides,
)
from spikemesh.ui.cli.ranks import follow_rank_0
from spikemesh.ui.cli.render.text import escape_lines, print_line
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.system.process import treat_termination_as_interrupt
from spikemesh.utils.units import quote_path

_machine = partial(typer.Option, rich_help_panel="This machine and its logs (saved in the folder)")


def train(
    folder: Annotated[
        Path, typer.Argument(metavar="FOLDER", file_okay=False, help="A new folder, or one to continue.")
    ],
    data: Annotated[
        list[str] | None,
        typer.Option(
            metavar="DATASET",
            help=f"The dataset. {DATA_FORMATS_HELP} Default: the source code of Python's standard library.",
        ),
    ] = None,
    column: Annotated[list[str] | None, typer.Option(help=f"{COLUMN_HELP} Default: text.")] = None,
    accept_data: Annotated[bool, ACCEPT_DATA_OPTION] = False,
    name: Annotated[str | None, RUN_NAME_OPTION] = None,
    model: Annotated[str | None, FAMILY_OPTION] = None,
    tokenizer: Annotated[
        Path | None, typer.Option(metavar="PATH", help="A tokenizer.json, for a model family of your own.")
    ] = None,
    source: Annotated[Path | None, typer.Option("--from", help="Start from a trained model, as `init` does.")] = None,
    from_key: Annotated[
        str | None, typer.Option(metavar="KEY", help="The entry of that checkpoint to start from, such as ema.")
    ] = None,
    like: Annotated[Path | None, LIKE_OPTION] = None,
    preset: Annotated[
        str | None, typer.Option(help=f"{PRESET_HELP} Default: {DEFAULT_PRESET}.", autocompletion=complete_preset)
    ] = None,
    assignments: Annotated[list[str] | None, SET_OPTION] = None,
    seed: Annotated[
        int | None,
        typer.Option(min=0, max=MAX_SEED, help="Seed for new weights, the order of the data and dropout. Default: 0."),
    ] = None,
    tokens: Annotated[
        str | None,
        typer.Option(
            metavar="N", help="The tokens to train on, such as 10M. The last round is completed. Default: the preset's."
        ),
    ] = None,
    guests: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=MAX_REHEARSED_GUESTS,
            metavar="N",
            help="Afterward, emulate a public run with this many guests and the same budget on the CPU, and print "
            "what they are worth in workers.",
        ),
    ] = None,
    device: Annotated[
        str | None, _machine(help="auto (default), cpu, cuda, cuda:N, xpu or mps.", autocompletion=complete_device)
    ] = None,
    threads: Annotated[int | None, _machine(help="CPU threads for training.", callback=check_threads)] = None,
    tensorboard: Annotated[
        Path | None, _machine(metavar="FOLDER", file_okay=False, help="Write the curves for TensorBoard.")
    ] = None,
    wandb: Annotated[str | None, _machine(metavar="PROJECT", help="Send the curves to Weights & Biases.")] = None,
) -> None:
    """Train a model on this machine alone, and exit.

    Use this to compare settings before you ask others to train with you. It needs the network only for a remote dataset
    or model. On a CPU, the same command gives the same weights again. After Ctrl-C or a crash, repeat the command to
    resume. Under torchrun, all processes share each batch.

    \b
    Examples:
      spikemesh train runs/a --data ./books --set train.learning_rate=0.01
      spikemesh train runs/b --like runs/a --set train.learning_rate=0.02
      spikemesh status runs/a runs/b
      spikemesh train runs/b --guests 8
      spikemesh init my-run --like runs/b --public --tokens 1B
    """
    overrides = parse_preset_overrides(assignments, tokens)
    require_extras("node", "train")
    from spikemesh.lm.worker import connect_ranks
    from spikemesh.models.request import make_request
    from spikemesh.models.trials.alone import collect_options, describe_result, prepare_trial, train_alone

    ranks = connect_ranks()
    if ranks is not None and ranks.rank:
        return follow_rank_0(ranks, Path(model) if model is not None and model.endswith(".py") else None)
    request = make_request(
        data=data or None,
        column=join_columns(column),
        accept_data=accept_data,
        name=name,
        model=model,
        tokenizer=tokenizer,
        init_from=source,
        from_key=from_key,
        like=like,
        preset=preset,
        overrides=overrides,
        seed=seed,
    )
    options = collect_options(device=device, threads=threads, tensorboard=tensorboard, wandb=wandb)
    run = RunFolder(folder)
    treat_termination_as_interrupt()
    with show_progress() as progress, usage_errors():
        prepare_trial(run, request, options, progress=progress, on_notice=_print_notice)
    try:
        result = train_alone(run, options, ranks=ranks, on_notice=_print_notice, on_progress=print_line)
    except KeyboardInterrupt:
        print_line(f"interrupted. To continue: spikemesh train {quote_path(folder)}")
        raise
    print_line(describe_result(result))
    if guests is not None:
        from spikemesh.lm.emulation.rehearsal import rehearse

        with show_progress() as progress:
            rehearsal = rehearse(run, guests, progress)
        print(*rehearsal.describe(), sep="\n")


def _print_notice(notice: Notice) -> None:
    print(escape_lines(str(notice)), flush=True)
