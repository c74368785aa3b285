"""`spikemesh init`: create a new run and the folder of its first node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.advice import Interface
from spikemesh.errors import require_extras
from spikemesh.lm.dataset import describe_dataset
from spikemesh.lm.evaluator import make_eval_options
from spikemesh.lm.loading import read_model_config
from spikemesh.lm.presets import DEFAULT_PRESET, format_preset, load_preset, parse_overrides, with_rounds
from spikemesh.run.config.node_config import make_dataset_options
from spikemesh.run.config.parsing import MAX_SEED, check_run_name, quote_path
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.events import DatasetLoaded
from spikemesh.ui.cli.arguments import refuse_options
from spikemesh.ui.cli.options import (
    BUCKET_HELP,
    COLUMN_HELP,
    DATA_HELP,
    EVAL_DATA_HELP,
    PRESET_HELP,
    RELAY_HELP,
    SET_OPTION,
    complete_preset,
    parse_bucket_urls,
    parse_option,
    parse_relays,
)
from spikemesh.ui.cli.render.node import describe_ticket
from spikemesh.ui.cli.render.text import escape_name, format_model_size
from spikemesh.ui.display.progress import show_progress


@dataclass(frozen=True, kw_only=True)
class _Options:
    """The parsed options of `init` that apply both to a new model and to a trained one."""

    name: str
    data: Path | None
    column: str | None
    eval_data: Path | None
    preset: str | None
    overrides: Mapping[str, object]
    buckets: Sequence[str]
    relay: str | None
    public: bool

    @property
    def network(self) -> dict[str, object]:
        """The options of the first node that say how it reaches the others."""
        relay = {} if self.relay is None else {"relay": self.relay}
        return {"bucket": self.buckets, **relay}


def init(
    context: typer.Context,
    folder: Annotated[
        Path | None,
        typer.Argument(metavar="FOLDER", file_okay=False, help="New or empty folder for the run's first node."),
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option(
            help="Dataset that the first node will train on. A sample of it is also used to tune the initial model, so "
            f"that the neurons start out firing neither too rarely nor too often. {DATA_HELP}"
        ),
    ] = None,
    column: Annotated[str | None, typer.Option(help=f"{COLUMN_HELP} Default: text.")] = None,
    name: Annotated[str, typer.Option(help="Display name of the run.")] = "spikemesh",
    model: Annotated[
        Path | None,
        typer.Option(
            "--from",
            help="Start from a trained model: another run's folder, one of its restore points, a model file, or "
            "`storybook` for the shipped model. The new run keeps the model's architecture. "
            "A run also passes on its node's dataset and options, and its training "
            "hyperparameters. A model file gets the hyperparameters of the preset that is closest to its model. "
            "--data and --preset replace these.",
        ),
    ] = None,
    preset: Annotated[
        str | None, typer.Option(help=f"{PRESET_HELP} Default: {DEFAULT_PRESET}.", autocompletion=complete_preset)
    ] = None,
    assignments: Annotated[list[str] | None, SET_OPTION] = None,
    show: Annotated[
        str | None,
        typer.Option(
            "--show",
            metavar="PRESET",
            help="Print all values of a preset as TOML and exit.",
            autocompletion=complete_preset,
        ),
    ] = None,
    seed: Annotated[
        int,
        typer.Option(
            min=0,
            max=MAX_SEED,
            help="Seed for the initial weights. To change the sparse connectivity, use --set model.shuffle_seed=N.",
        ),
    ] = 0,
    rounds: Annotated[
        int | None,
        typer.Option(
            help="Number of rounds that each worker trains. A round is a fixed number of optimizer steps, after "
            "which the worker shares its weight update. Same as --set train.num_rounds=N. Default: the preset's."
        ),
    ] = None,
    bucket: Annotated[list[str] | None, typer.Option(metavar="URL", help=BUCKET_HELP)] = None,
    relay: Annotated[list[str] | None, typer.Option(metavar="URL", help=f"{RELAY_HELP} Default: public.")] = None,
    public: Annotated[
        bool,
        typer.Option(
            "--public",
            help="Let anybody contribute as a guest. A guest's update counts once your node has validated it on "
            "held-out text. Without this flag, only people with an invite can contribute.",
        ),
    ] = False,
    eval_data: Annotated[Path | None, typer.Option(help=EVAL_DATA_HELP)] = None,
) -> None:
    """Create a new training run.

    In a run, several volunteers train one model together. Each volunteer starts a training process,
    called a node.

    This command sets the model's architecture, training hyperparameters and initial weights, none of which can be
    changed later. It does not start training. To start the first node, use `spikemesh join FOLDER` afterward.

    You become the run's admin, who can invite and ban workers and undo their updates. Back up the admin key, whose
    path this command prints. Your node is the run's only sealer until you name others with `spikemesh admin sealer`.

    \b
    Examples:
      spikemesh init my-run --data ./books
      spikemesh init my-run --preset nano --set model.d_model=256
      spikemesh init --show nano > my-preset.toml
    """
    set_values = parse_option(parse_overrides, assignments or (), "--set")
    overrides = parse_option(partial(with_rounds, set_values), rounds, "--rounds")
    if show is not None:
        print(parse_option(partial(format_preset, overrides=overrides), show), end="")
        return
    if folder is None:
        raise typer.BadParameter("expected the name of a new folder for the run", param_hint="FOLDER")
    name = parse_option(check_run_name, name, "--name")
    require_extras("node", "train")
    run = RunFolder(folder)
    buckets = parse_bucket_urls(bucket)
    run.require_new()
    from spikemesh.run.create import continue_attached_run, is_attached_source
    from spikemesh.utils.files.hub import check_dataset_exists

    check_dataset_exists(data)
    check_dataset_exists(eval_data)
    options = _Options(
        name=name,
        data=data,
        column=column,
        eval_data=eval_data,
        preset=preset,
        overrides=overrides,
        buckets=buckets,
        relay=parse_relays(relay),
        public=public,
    )
    if model is None:
        _create_from_scratch(run, seed, options)
    elif is_attached_source(model):
        unused = ["data", "column", "preset", "assignments", "rounds", "eval_data"]
        refuse_options(context, unused, "does not apply to a run that is trained with `spikemesh.attach`")
        continue_attached_run(run, model, name=name, node_options=options.network, public=public)
    else:
        _create_from_model(run, model, options)
    _print_summary(run, options)


def _print_summary(run: RunFolder, options: _Options) -> None:
    from spikemesh.run.keys import get_admin_key_path

    genesis = run.read_genesis()
    print(f"run {run.read_run_id().hex()} in {run.path}")
    if not genesis.is_attached:
        layout = read_model_config(genesis).layout
        print(f"the model has {format_model_size(layout.num_weights, layout.num_parameters)}")
    print(f"the admin key is {escape_name(get_admin_key_path(genesis.admin))}")
    print("back it up and keep it secret: whoever has it controls the run, and it cannot be replaced")
    command = f"spikemesh admin sealer {quote_path(run.path)} KEY"
    print(f"once others have joined, name a second sealer, so that the run does not depend on your node: {command}")
    if genesis.is_attached:
        print(f"to train it, attach to the new folder: spikemesh.attach(model, optimizer, {str(run.path)!r})")
        return
    if options.public:
        saved = run.read_config()
        text = saved.eval_data or f"the held-out part of {saved.data or 'the standard library'}"
        print(f"the run is public. Your node will validate guests' updates on {escape_name(text)} (see --eval-data)")
    print(f"start the run's first node with: spikemesh join {quote_path(run.path)}")
    if options.buckets:
        print(describe_ticket(run))


def _create_from_model(run: RunFolder, source: Path, options: _Options) -> None:
    from spikemesh.lm.create import PretrainedModel, create_run_from_model, inherit_options

    read_model = partial(PretrainedModel.read, preset=options.preset, overrides=options.overrides)
    model = parse_option(read_model, source)
    with show_progress() as progress:
        inherited, corpus = inherit_options(source, options.data, options.column, options.eval_data, progress)
        node_options = {**inherited, **options.network}
        create_run_from_model(
            run, model, name=options.name, node_options=node_options, public=options.public, progress=progress
        )
    if corpus is not None:
        _print_dataset(describe_dataset(corpus))
    dataset = inherited.get("data", "Python's standard library, unless you pass --data to `spikemesh join`")
    print(escape_name(f"the node will train on {dataset}"))
    others = [option for option in inherited if option not in ("data", "column", "keep-gb")]
    if others:
        print(f"its other options are {', '.join(others)} (see `spikemesh config {quote_path(run.path)}`)")
    if options.preset is None and model.preset is not None:
        print(f"the training hyperparameters are those of the closest preset, {model.preset} (see --preset)")


def _print_dataset(dataset: DatasetLoaded) -> None:
    print("\n".join(map(escape_name, dataset.word_for(Interface.COMMAND_LINE).split("\n"))))


def _create_from_scratch(run: RunFolder, seed: int, options: _Options) -> None:
    from spikemesh.run.capacity import check_initial_weights_fit

    preset = options.preset or DEFAULT_PRESET
    column = options.column or "text"
    configs = parse_option(partial(load_preset, overrides=options.overrides), preset)
    check_initial_weights_fit(run.path, configs.model.layout.num_parameters)
    eval_options = make_eval_options(options.eval_data, column)
    from spikemesh.lm.data import Corpus

    with show_progress() as progress:
        corpus = Corpus.load(options.data, column=column, progress=progress)
    if options.data is not None:
        _print_dataset(describe_dataset(corpus))
    from spikemesh.lm.create import create_run

    dataset_options = make_dataset_options(options.data, column)
    with show_progress() as progress:
        create_run(
            run,
            data=corpus,
            name=options.name,
            preset=preset,
            seed=seed,
            overrides=options.overrides,
            node_options={**eval_options, **options.network, **dataset_options},
            public=options.public,
            progress=progress,
        )
