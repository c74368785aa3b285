"""`spikemesh init`: create a new run and the folder of its first node.

This module validates the options and prints the next steps. `lm.create` does the work, and writes the run's genesis.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from spikemesh.errors import require_extras
from spikemesh.lm.presets import DEFAULT_PRESET, PRESET_NAMES, Preset, format_preset
from spikemesh.run.config.link import DEFAULT_GUESTS
from spikemesh.run.config.parsing import MAX_SEED
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.arguments import refuse_options, usage_errors
from spikemesh.ui.cli.options import (
    ACCEPT_DATA_OPTION,
    APPLY_AT_OPTION,
    BUCKET_HELP,
    COLUMN_HELP,
    DATA_FORMATS_HELP,
    EVAL_DATA_HELP,
    FAMILY_OPTION,
    LIKE_OPTION,
    LINK_OPTION,
    MONTHLY_GB_OPTION,
    PRESET_HELP,
    RELAY_HELP,
    RUN_NAME_OPTION,
    SET_OPTION,
    complete_preset,
    join_columns,
    parse_bucket_urls,
    parse_preset_overrides,
    parse_relays,
)
from spikemesh.ui.cli.render.node import describe_ticket
from spikemesh.ui.cli.render.text import escape_name, print_line
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.units import (
    format_bytes,
    format_count,
    format_duration,
    format_model_size,
    format_tokens,
    quote_path,
)

if TYPE_CHECKING:
    from spikemesh.lm.create import TokenizerFit
    from spikemesh.models.new_run import Inheritance, RunRequest

NO_DATA_NOTE = "the run has no --data, so its workers train on the source code of Python's standard library"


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
            f"set. Repeat the option for several URLs. {DATA_FORMATS_HELP} Default: the source code of Python's "
            "standard library.",
        ),
    ] = None,
    column: Annotated[list[str] | None, typer.Option(help=f"{COLUMN_HELP} Default: text.")] = None,
    accept_data: Annotated[bool, ACCEPT_DATA_OPTION] = False,
    name: Annotated[str | None, RUN_NAME_OPTION] = None,
    model: Annotated[str | None, FAMILY_OPTION] = None,
    tokenizer: Annotated[
        Path | None,
        typer.Option(metavar="PATH", help="A tokenizer.json or its folder, for a model family of your own."),
    ] = None,
    source: Annotated[
        Path | None,
        typer.Option(
            "--from",
            help="Start from a trained model: another run's folder, one of its restore points, a model file, an "
            "exported folder, hf:OWNER/NAME, or "
            "`storybook` for the shipped model. The new run keeps the model's tokenizer and predictions. A spiking "
            "model grows if --preset or --set ask for more blocks or for whole multiples of its widths. "
            "A run also passes on its name, its credit, whether it is public, its node's options, its current "
            "dataset and hyperparameters. A model file gets the hyperparameters of the preset that is closest to its "
            "model. --data and --preset replace these. With a --model of your own, this is its checkpoint: a PyTorch "
            "file, safetensors, shards or an export.",
        ),
    ] = None,
    from_key: Annotated[
        str | None,
        typer.Option(metavar="KEY", help="The entry of that checkpoint to start from, such as ema, if it has several."),
    ] = None,
    like: Annotated[Path | None, LIKE_OPTION] = None,
    preset: Annotated[
        str | None, typer.Option(help=f"{PRESET_HELP} Default: {DEFAULT_PRESET}.", autocompletion=complete_preset)
    ] = None,
    assignments: Annotated[list[str] | None, SET_OPTION] = None,
    show: Annotated[
        str | None,
        typer.Option(
            "--show",
            metavar="PRESET",
            help="Print all values of a preset or a run's folder as TOML and exit. With --model, pass `defaults`.",
            autocompletion=complete_preset,
        ),
    ] = None,
    seed: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=MAX_SEED,
            help="Seed for new initial weights, and for the order in which your node reads the data. To change the "
            "sparse connectivity, use --set model.shuffle_seed=N. Default: 0 for the weights, and a random order.",
        ),
    ] = None,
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
            help="Let volunteers contribute as guests, once you have approved them. Your node screens their updates. "
            "A private run needs an invite. Default: private, or the same as the run of --from.",
        ),
    ] = None,
    is_open: Annotated[
        bool, typer.Option("--open", help="Admit everybody to a public run. One stranger can then spoil it.")
    ] = False,
    apply_at: Annotated[str | None, APPLY_AT_OPTION] = None,
    guests: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="N",
            help="How many guests you expect to train at once. Rounds become long enough for your node to carry them. "
            f"Default: {DEFAULT_GUESTS}, or with --from the guests of that run if it had more.",
        ),
    ] = None,
    link: Annotated[str | None, LINK_OPTION] = None,
    monthly_gb: Annotated[float | None, MONTHLY_GB_OPTION] = None,
    eval_data: Annotated[str | None, typer.Option(metavar="DATASET", help=EVAL_DATA_HELP)] = None,
) -> None:
    """Create a new training run.

    In a run, several volunteers train one model together. Each volunteer starts a training process,
    called a node.

    This command sets the model's architecture, tokenizer, training hyperparameters and initial weights. Later,
    `spikemesh admin steer` can change only the budget, the learning rate, the rounds and the dataset. This command does
    not start training. To start the first node, use `spikemesh join FOLDER` afterward.

    You become the run's admin, who can invite and ban workers and undo their updates. Keep a copy of the backup file,
    whose path this command prints. The run depends on your node until you let others stand in for it (see `spikemesh
    admin --help`).

    A public run also gets a site: one folder with its page and its installer, which you upload to any static host.
    Use `spikemesh site` to say on that page who you are.

    \b
    Examples:
      spikemesh init my-run --data ./books
      spikemesh init my-run --data hf:HuggingFaceFW/fineweb-edu:sample-10BT --tokens 1B
      spikemesh init my-run --preset nano --set model.d_model=256
      spikemesh init my-run --public --preset dense-85m --guests 100 --link 250/40 --monthly-gb 2000
      spikemesh init my-run --like best-trial --public --tokens 1B
      spikemesh init larger-run --from my-run --preset dense-350m
      spikemesh init my-run --model my_model.py --from checkpoint.pt --tokenizer tokenizer.json
      spikemesh init --show nano > my-preset.toml
    """
    overrides = parse_preset_overrides(assignments, tokens)
    if show is not None:
        from spikemesh.models.new_run import choose_model

        unused = [name for name in context.params if name not in ("show", "model", "assignments", "tokens")]
        refuse_options(context, unused, "has no effect with --show, which only prints a preset")
        if show not in PRESET_NAMES and Path(show).is_dir():
            refuse_options(context, ["model", "assignments", "tokens"], "has no effect with --show and a run's folder")
            print(format_preset(None, _read_current_preset(Path(show))), end="")
            return
        shown = None if show == "defaults" else show
        with usage_errors():
            preset_toml = format_preset(shown, choose_model(model, shown, overrides))
        print(preset_toml, end="")
        return
    if folder is None:
        raise typer.BadParameter("expected the name of a new folder for the run", param_hint="FOLDER")
    require_extras("node", "train")
    from spikemesh.diloco.attached_run import is_attached_source
    from spikemesh.lm.reference import losses_agree
    from spikemesh.models.new_run import create_requested_run
    from spikemesh.models.request import make_request
    from spikemesh.run.restore.points import get_run_folder
    from spikemesh.ui.cli.commands.site import print_gaps
    from spikemesh.ui.site.folder import SiteRequest, create_site, prepare_site
    from spikemesh.ui.site.packages import NO_PACKAGES
    from spikemesh.utils.files.hub import check_dataset_exists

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
        public=public,
    )
    check_dataset_exists(eval_data)
    request = replace(
        request,
        eval_data=eval_data,
        buckets=parse_bucket_urls(bucket),
        relay=parse_relays(relay),
        is_open=is_open,
        apply_at=apply_at,
        guests=guests,
        link=link,
        monthly_gb=monthly_gb,
    )
    if source is not None and is_attached_source(source):
        unused = ["data", "column", "preset", "assignments", "tokens", "eval_data"]
        refuse_options(context, unused, "does not apply to a run that is trained with `spikemesh.attach`")
    run = RunFolder(folder)
    earlier = None if source is None else RunFolder(get_run_folder(source))
    was_public = earlier is not None and earlier.has_genesis and earlier.read_genesis().is_public
    draft = None
    if public or (public is None and was_public):
        # Every guest downloads a member's updates, whose rounds count steps. With a fast card, they would need several
        # times the traffic of all aggregates. The organizer therefore trains in a second node, as a guest.
        request = replace(request, train=False)
        run.require_new()
        with usage_errors():
            draft = prepare_site(run, SiteRequest(), print_line, earlier if was_public else None)
    with show_progress() as progress, usage_errors():
        inherited = create_requested_run(
            run,
            request,
            progress=progress,
            on_notice=print,
            on_tokenizer=_print_tokenizer,
        )
    num_guests = guests or DEFAULT_GUESTS
    if inherited is not None:
        num_guests = inherited.num_guests
        _print_inheritance(run, request, inherited)
    _print_summary(run)
    _print_hardware(run, num_guests)
    if draft is None:
        _print_private_steps(run, request)
    else:
        old_losses = earlier.read_genesis().reference_losses if earlier is not None and was_public else ()
        if not losses_agree(run.read_genesis().reference_losses, old_losses):
            draft = replace(draft, packages=NO_PACKAGES)  # Any package of the old site has other code for the model.
        path = create_site(run, draft)
        print_gaps(run, draft, path)
        _print_rounds(run)
        _warn_of_too_few_rounds(run, num_guests)
        _print_public_steps(run, path)


def _read_current_preset(folder: Path) -> Preset:
    """Return the configs of a run, with the admin's changes."""
    from spikemesh.lm.presets import apply_settings, read_preset
    from spikemesh.run.merged_weights import read_records

    roster = read_records(folder).roster
    preset = read_preset(roster.genesis)
    return preset._replace(train=apply_settings(preset.train, roster.settings))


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


def _print_summary(run: RunFolder) -> None:
    from spikemesh.lm.registry import has_family, read_family
    from spikemesh.run.keys import get_admin_key_path
    from spikemesh.run.recover.backup_file import get_backup_file_path

    genesis = run.read_genesis()
    print(f"run {run.read_run_id().hex()} in {run.path}")
    if has_family(genesis):
        family = read_family(genesis)
        print(f"the model has {format_model_size(family.num_parameters, family.hooks.num_weights)}")
    if genesis.budget_tokens is not None:
        command = f"spikemesh admin steer {quote_path(run.path)} --tokens N"
        budget = format_tokens(genesis.budget_tokens)
        print(f"the workers will together train on {budget} tokens. To change that: {command}")
    print(f"the admin key is {escape_name(get_admin_key_path(genesis.admin))}")
    print(f"copy {escape_name(get_backup_file_path(genesis))} to another disk, and keep it secret")
    print("it has that key, which cannot be replaced, and lets `spikemesh recover` get the run back if this disk fails")


def _print_hardware(run: RunFolder, num_guests: int) -> None:
    """Say which machines a model needs, unless it is so small that it trains on any processor."""
    from spikemesh.lm.plan.size import estimate_size
    from spikemesh.lm.presets import read_preset
    from spikemesh.lm.registry import has_family
    from spikemesh.lm.train.config import SMALL_MODEL_PARAMETERS
    from spikemesh.lm.train.memory import find_card_gb

    genesis = run.read_genesis()
    if not has_family(genesis) or genesis.num_coordinates < SMALL_MODEL_PARAMETERS:
        return
    preset = read_preset(genesis)
    size = estimate_size(preset, has_mirror=not genesis.is_public)
    memory = format_bytes(size.min_gpu_host_bytes)
    print(f"the smallest graphics card that trains it has {size.min_card_gb} GB, beside {memory} of main memory")
    if genesis.is_public:
        from spikemesh.lm.plan.aggregator import estimate_aggregator_device_bytes, estimate_aggregator_host_bytes

        card_gb = find_card_gb(estimate_aggregator_device_bytes(preset))
        memory = format_bytes(estimate_aggregator_host_bytes(preset, num_guests))
        guests = format_count(num_guests, "guest")
        print(f"to aggregate {guests}, your node needs a card of {card_gb} GB and {memory} of main memory")


def _print_rounds(run: RunFolder) -> None:
    """Say how long a public run's rounds are, and what that means for the organizer and for a guest."""
    from spikemesh.lm.plan.default_round import choose_founder_link, count_founder_slots
    from spikemesh.lm.plan.usage import estimate_typical_costs
    from spikemesh.swarm.crdt import Roster
    from spikemesh.swarm.crdt.aggregates import compute_round_s

    genesis = run.read_genesis()
    roster = Roster.initial(genesis, run.read_run_id())
    round_s = compute_round_s(roster)
    link = choose_founder_link(run.read_config())
    slots = format_count(count_founder_slots(genesis, round_s, link), "guest")
    print(f"a round lasts {format_duration(round_s)}, and your node has slots for {slots} at {link.describe()}")
    monthly = format_bytes(estimate_typical_costs(roster).monthly_bytes)
    print(f"a guest who trains all month moves about {monthly}, besides the dataset")


def _warn_of_too_few_rounds(run: RunFolder, num_guests: int) -> None:
    from spikemesh.lm.plan.aggregator import NoSlots
    from spikemesh.lm.plan.default_round import choose_founder_link
    from spikemesh.lm.plan.planner import Scenario, plan_run
    from spikemesh.lm.presets import read_preset
    from spikemesh.ui.cli.commands.plan import GUEST_MBIT
    from spikemesh.ui.cli.render.speedup import describe_waste

    link = choose_founder_link(run.read_config())
    scenario = Scenario(num_workers=num_guests, mbit=GUEST_MBIT, is_public=True, link=link)
    with contextlib.suppress(NoSlots):  # The line about the slots has said so.
        plan = plan_run(read_preset(run.read_genesis()), scenario)
        if plan.num_rounds < plan.num_needed_rounds:
            print(describe_waste(plan))


def _print_public_steps(run: RunFolder, site_path: Path) -> None:
    from spikemesh.lm.dataset import STANDARD_LIBRARY, list_guest_options, read_run_dataset
    from spikemesh.swarm.crdt.guest_list import AdmissionRules

    saved = run.read_config()
    genesis = run.read_genesis()
    dataset = read_run_dataset(genesis)
    if dataset.source == STANDARD_LIBRARY:
        print(NO_DATA_NOTE)
    elif dataset.source is None:
        command = f"spikemesh admin steer {quote_path(run.path)} --data hf:OWNER/NAME"
        print(f"the run shares no dataset, so EACH VOLUNTEER MUST BRING TEXT. To share one: {command}")
    elif options := list_guest_options(dataset, saved):
        print_line(f"to read the dataset, volunteers must join with {' '.join(options)}")
    rules = genesis.admission or AdmissionRules()
    folder = quote_path(run.path)
    if rules.vouchers:
        print(f"the approvals of {format_count(len(rules.vouchers), 'PC')} carry over from the earlier run")
    if rules.is_open:
        print(f"THE RUN ADMITS EVERYBODY, so one stranger can spoil it. To end that: spikemesh admin close {folder}")
    elif not rules.apply_at:
        print(f"to tell volunteers where to post their codes: spikemesh admin steer {folder} --apply-at URL")
    if saved.eval_data:
        print_line(f"your node will screen guests' updates on {saved.eval_data}")
    data_option = "" if saved.eval_data or saved.data or dataset.name else " --eval-data PATH"
    print("guests can spend a small budget within minutes. To see how long it lasts: spikemesh plan --public --help")
    print("\nNext:")
    print(f"  1. Start your node, and leave it running: spikemesh join {quote_path(run.path)}{data_option}")
    print_line(f"  2. Upload this folder to any static host with HTTPS: {site_path}")
    command = " ".join(["spikemesh join LINK", *list_guest_options(dataset, saved)])
    print_line(f"  3. Post its link. To train on this computer too: {command}")
    if not rules.is_open:
        print_line(f"  4. Each volunteer gets a code. Paste the posted codes into: spikemesh admin approve {folder}")


def _print_private_steps(run: RunFolder, request: RunRequest) -> None:
    from spikemesh.lm.dataset import STANDARD_LIBRARY, list_guest_options, read_run_dataset
    from spikemesh.lm.registry import BUILT_IN, has_family

    genesis = run.read_genesis()
    command = f"spikemesh admin sealer {quote_path(run.path)} KEY"
    print(f"once others have joined, name a second sealer, so that the run does not depend on your node: {command}")
    if not has_family(genesis):
        print(f"to train it, attach to the new folder: spikemesh.attach(model, optimizer, {str(run.path)!r})")
        return
    if genesis.architecture not in BUILT_IN:
        print("a ticket carries no code, so also send the model's file (for `join --model`) or its package")
    saved = run.read_config()
    dataset = read_run_dataset(genesis)
    if dataset.source == STANDARD_LIBRARY:
        print(NO_DATA_NOTE)
    elif dataset.source is not None:
        command = " ".join(["spikemesh join TICKET", *list_guest_options(dataset, saved)])
        print(escape_name(f"workers will stream {dataset.name}, and join with: {command}"))
    else:
        print("the run does not share a dataset, so each worker brings its own (--data)")
    data_option = "" if saved.data or dataset.name else " --data PATH"
    print(f"start the run's first node with: spikemesh join {quote_path(run.path)}{data_option}")
    if request.buckets:
        print(describe_ticket(run))
