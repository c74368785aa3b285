"""`spikemesh init`: create a new run and the folder of its first node.

This module validates the options and prints the next steps. `lm.create` does the work, and writes the run's *genesis*:
its immutable definition, with the architecture, the hyperparameters and the hash of the initial weights.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from spikemesh.errors import require_extras
from spikemesh.lm.presets import DEFAULT_PRESET, format_preset, parse_overrides, with_budget
from spikemesh.run.config.node_config import PERMISSION_OPTIONS, get_changed_options
from spikemesh.run.config.parsing import MAX_SEED, check_run_name, parse_tokens
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.arguments import refuse_options, usage_errors
from spikemesh.ui.cli.options import (
    BUCKET_HELP,
    COLUMN_HELP,
    DATA_HELP,
    EVAL_DATA_HELP,
    FAMILY_OPTION,
    PRESET_HELP,
    RELAY_HELP,
    SET_OPTION,
    complete_preset,
    parse_bucket_urls,
    parse_relays,
)
from spikemesh.ui.cli.render.node import describe_ticket
from spikemesh.ui.cli.render.text import escape_name, format_model_options, format_model_size
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.units import format_tokens, quote_path

if TYPE_CHECKING:
    from spikemesh.lm.create import TokenizerFit
    from spikemesh.models.new_run import Inheritance, RunRequest


def init(
    context: typer.Context,
    folder: Annotated[
        Path | None,
        typer.Argument(metavar="FOLDER", file_okay=False, help="New or empty folder for the run's first node."),
    ] = None,
    data: Annotated[
        list[str] | None,
        typer.Option(
            metavar="DATASET",
            help="The run's dataset, which all workers stream. If it is local, only your node trains on it, and other "
            "workers bring their own. A sample of it gives the tokenizer, the initial firing rates and the validation "
            f"set. Repeat the option for several URLs. {DATA_HELP}",
        ),
    ] = None,
    column: Annotated[str | None, typer.Option(help=f"{COLUMN_HELP} Default: text.")] = None,
    name: Annotated[str | None, typer.Option(help="Display name of the run. Default: spikemesh.")] = None,
    model: Annotated[str | None, FAMILY_OPTION] = None,
    source: Annotated[
        Path | None,
        typer.Option(
            "--from",
            help="Start from a trained model: another run's folder, one of its restore points, a model file, or "
            "`storybook` for the shipped model. The new run keeps the model's architecture and tokenizer. "
            "A run also passes on its name, its credit, whether it is public, its node's options, its current "
            "dataset and hyperparameters. A model file gets the hyperparameters of the preset that is closest to its "
            "model. --data and --preset replace these.",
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
            help="Print all values of a preset as TOML and exit. With --model, pass `defaults`.",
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
    tokens: Annotated[
        str | None,
        typer.Option(
            metavar="N",
            help="The run's budget: the number of tokens that all workers together train on, such as 500k, 10M or 25B. "
            "You can change it later with `spikemesh admin steer`. Default: the preset's.",
        ),
    ] = None,
    bucket: Annotated[list[str] | None, typer.Option(metavar="URL", help=BUCKET_HELP)] = None,
    relay: Annotated[list[str] | None, typer.Option(metavar="URL", help=f"{RELAY_HELP} Default: public.")] = None,
    public: Annotated[
        bool | None,
        typer.Option(
            "--public/--private",
            help="Let anybody contribute as a guest. Your node screens their updates, and publishes their sum. "
            "A private run needs an invite. Default: private, or the same as the run of --from.",
        ),
    ] = None,
    eval_data: Annotated[str | None, typer.Option(metavar="DATASET", help=EVAL_DATA_HELP)] = None,
) -> None:
    """Create a new training run.

    In a run, several volunteers train one model together. Each volunteer starts a training process,
    called a node.

    This command sets the model's architecture, tokenizer, training hyperparameters and initial weights. Later,
    `spikemesh admin steer` can change only the budget, the learning rate, the rounds and the dataset. This command does
    not start training. To start the first node, use `spikemesh join FOLDER` afterward.

    You become the run's admin, who can invite and ban workers and undo their updates. Back up the admin key, whose
    path this command prints. Your node is the run's only sealer until you name others with `spikemesh admin sealer`.

    \b
    Examples:
      spikemesh init my-run --data ./books
      spikemesh init my-run --data hf:HuggingFaceFW/fineweb-edu:sample-10BT --tokens 1B
      spikemesh init my-run --preset nano --set model.d_model=256
      spikemesh init --show nano > my-preset.toml
    """
    with usage_errors("--set"):
        set_values = parse_overrides(assignments or ())
    with usage_errors("--tokens"):
        overrides = with_budget(set_values, None if tokens is None else parse_tokens(tokens))
    if show is not None:
        from spikemesh.models.new_run import choose_model

        shown = None if show == "defaults" else show
        with usage_errors():
            preset_toml = format_preset(shown, choose_model(model, shown, overrides))
        print(preset_toml, end="")
        return
    if folder is None:
        raise typer.BadParameter("expected the name of a new folder for the run", param_hint="FOLDER")
    with usage_errors("--name"):
        name = None if name is None else check_run_name(name)
    require_extras("node", "train")
    from spikemesh.diloco.attached_run import is_attached_source
    from spikemesh.models.new_run import RunRequest, create_requested_run
    from spikemesh.utils.files.hub import check_dataset_exists, join_locations

    location = join_locations(data) if data else None
    check_dataset_exists(location)
    check_dataset_exists(eval_data)
    request = RunRequest(
        name=name,
        model=model,
        init_from=source,
        data=location,
        column=column,
        eval_data=eval_data,
        preset=preset,
        overrides=overrides,
        seed=seed,
        buckets=parse_bucket_urls(bucket),
        relay=parse_relays(relay),
        public=public,
    )
    if source is not None and is_attached_source(source):
        unused = ["data", "column", "preset", "assignments", "tokens", "eval_data"]
        refuse_options(context, unused, "does not apply to a run that is trained with `spikemesh.attach`")
    run = RunFolder(folder)
    with show_progress() as progress, usage_errors():
        inherited = create_requested_run(
            run,
            request,
            progress=progress,
            on_notice=print,
            on_tokenizer=_print_tokenizer,
        )
    genesis = run.read_genesis()
    if genesis.is_public and genesis.budget_tokens is not None:
        # Every guest downloads a member's updates, whose rounds count steps. With a fast card, they would need several
        # times the traffic of all pools. The organizer therefore trains in a second node, as a guest.
        run.write_config(run.read_config().with_options({"train": False}))
    if inherited is not None:
        _print_inheritance(run, request, inherited)
    _print_summary(run, request, assignments or [])


def _print_tokenizer(fit: TokenizerFit) -> None:
    print(f"the tokenizer has {fit.num_tokens:,} tokens, and reads {fit.bytes_per_token:.2f} bytes per token")
    if fit.warning is not None:
        print(fit.warning)


def _print_inheritance(run: RunFolder, request: RunRequest, inherited: Inheritance) -> None:
    """Say which options and hyperparameters the new run has taken over because of `--from`."""
    from spikemesh.lm.registry import read_family

    tokenizer = read_family(run.read_genesis()).tokenizer
    print(f"the run keeps the model's tokenizer of {len(tokenizer):,} tokens")
    if "data" in inherited.options:
        print(escape_name(f"the node will train on {inherited.options['data']}"))
    others = [option for option in inherited.options if option not in ("data", "column", "keep-gb")]
    if others:
        print(f"its other options are {', '.join(others)} (see `spikemesh config {quote_path(run.path)}`)")
    if request.preset is None and inherited.preset is not None:
        print(f"the training hyperparameters are those of the closest preset, {inherited.preset} (see --preset)")


def _print_summary(run: RunFolder, request: RunRequest, assignments: list[str]) -> None:
    from spikemesh.lm.dataset import STANDARD_LIBRARY, read_run_dataset
    from spikemesh.lm.registry import BUILT_IN, DEFAULT_FAMILY, has_family, read_family
    from spikemesh.run.keys import get_admin_key_path

    genesis = run.read_genesis()
    print(f"run {run.read_run_id().hex()} in {run.path}")
    if has_family(genesis):
        family = read_family(genesis)
        print(f"the model has {format_model_size(family.num_weights, family.num_parameters)}")
        if family.name not in BUILT_IN:
            print("a ticket carries no code, so put the model in your installer, or send its file for `join --model`")
    if genesis.budget_tokens is not None:
        command = f"spikemesh admin steer {quote_path(run.path)} --tokens N"
        budget = format_tokens(genesis.budget_tokens)
        print(f"the workers will together train on {budget} tokens. To change that: {command}")
    print(f"the admin key is {escape_name(get_admin_key_path(genesis.admin))}")
    print("back it up and keep it secret: whoever has it controls the run, and it cannot be replaced")
    command = f"spikemesh admin sealer {quote_path(run.path)} KEY"
    print(f"once others have joined, name a second sealer, so that the run does not depend on your node: {command}")
    if not has_family(genesis):
        print(f"to train it, attach to the new folder: spikemesh.attach(model, optimizer, {str(run.path)!r})")
        return
    saved = run.read_config()
    dataset = read_run_dataset(genesis)
    if dataset.source == STANDARD_LIBRARY:
        print("the run has no --data, so its workers train on the source code of Python's standard library")
    elif dataset.source is not None:
        command = "spikemesh join TICKET"
        for option, value in get_changed_options(saved).items():
            if option in PERMISSION_OPTIONS:
                command += f" --{option}" if value is True else f" --{option} {value}"
        print(escape_name(f"workers will stream {dataset.name}, and join with: {command}"))
    else:
        print("the run does not share a dataset, so each worker brings its own (--data)")
    if genesis.is_public:
        text = saved.eval_data or f"random parts of {saved.data or dataset.name or 'the standard library'}"
        print(f"the run is public. Your node will screen guests' updates on {escape_name(text)} (see --eval-data)")
        if request.init_from is not None:  # The run does not know the options that once chose its model.
            options = "--preset PRESET" if genesis.architecture == DEFAULT_FAMILY else "--model MODEL"
        else:
            preset = request.preset or (DEFAULT_PRESET if genesis.architecture == DEFAULT_FAMILY else None)
            options = format_model_options(request.model, preset, assignments)
        print(
            f"to see how many sealers it needs: spikemesh plan --public --workers GUESTS --tokens-per-s SPEED {options}"
        )
        print(f"to measure SPEED on a typical guest's machine: spikemesh doctor --bench {options}")
    data_option = "" if saved.data or dataset.name else " --data PATH"
    print(f"start the run's first node with: spikemesh join {quote_path(run.path)}{data_option}")
    if request.buckets:
        print(describe_ticket(run))
