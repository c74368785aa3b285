"""`spikemesh plan`: estimate what a run asks of each worker, and how long it takes.

`lm.plan.planner` computes all numbers. This module prints them in sections, each from a function that yields (label,
text) rows. The `follower_` sizes are for a node that does not train.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from spikemesh.errors import require_extras
from spikemesh.lm.plan.speedups import MEASURED_SPEEDUPS
from spikemesh.lm.presets import DEFAULT_PRESET, Preset
from spikemesh.run.config.link import DEFAULT_GUESTS
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.swarm.crdt.aggregates import GOSSIP_BYTES_PER_MONTH, MONTH_S
from spikemesh.ui.cli.arguments import refuse_options, usage_errors
from spikemesh.ui.cli.options import (
    COLUMN_HELP,
    FAMILY_OPTION,
    JSON_OPTION,
    LINK_OPTION,
    MONTHLY_GB_OPTION,
    PRESET_HELP,
    SET_OPTION,
    complete_preset,
    join_columns,
    parse_preset_overrides,
)
from spikemesh.ui.cli.render.speedup import describe_waste, iter_speedup_rows
from spikemesh.ui.cli.render.text import escape_name, format_model_options, print_json
from spikemesh.ui.display.formatting import format_percent
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.titles import get_sealer_title
from spikemesh.utils.units import format_bytes, format_count, format_duration, format_model_size, format_tokens

if TYPE_CHECKING:
    from spikemesh.lm.data import Corpus
    from spikemesh.lm.plan.planner import RunPlan
    from spikemesh.models.spiking.size import SpikingSize

SHORT_RUN_S = 3600.0
"""A public run that ends sooner is over before most of its guests have installed and downloaded everything."""

DEFAULT_MEMBERS = 10
MEMBER_MBIT = 50.0
GUEST_MBIT = 10.0
"""Guests are at home, where the upload is slow. This is the median of the simulated ones."""

_number_option = partial(typer.Option, min=1e-6, max=1e9)


def plan(
    context: typer.Context,
    model: Annotated[str | None, FAMILY_OPTION] = None,
    preset: Annotated[
        str | None, typer.Option(help=f"{PRESET_HELP} Default: {DEFAULT_PRESET}.", autocompletion=complete_preset)
    ] = None,
    assignments: Annotated[list[str] | None, SET_OPTION] = None,
    workers: Annotated[
        int | None,
        typer.Option(
            "--workers",
            "--guests",
            min=1,
            max=10**9,
            help=f"Number of workers online at once. Default: {DEFAULT_MEMBERS}, or {DEFAULT_GUESTS} with --public.",
        ),
    ] = None,
    public: Annotated[
        bool,
        typer.Option(
            "--public", help="Plan a public run, whose workers are guests. Aggregators combine their updates."
        ),
    ] = False,
    aggregators: Annotated[
        int | None, typer.Option(min=1, max=1000, help="Number of aggregators of a public run. Default: 1.")
    ] = None,
    link: Annotated[str | None, LINK_OPTION] = None,
    monthly_gb: Annotated[float | None, MONTHLY_GB_OPTION] = None,
    mbit: Annotated[
        float | None,
        _number_option(
            help="Speed of a worker's connection in Mbit/s. Give the slower direction, usually upload. "
            f"Default: {MEMBER_MBIT:g}, or {GUEST_MBIT:g} with --public."
        ),
    ] = None,
    tokens: Annotated[
        str | None,
        typer.Option(
            metavar="N", help="The budget of all workers together, such as 10M or 25B. Default: the preset's."
        ),
    ] = None,
    data: Annotated[
        list[str] | None,
        typer.Option(
            metavar="DATASET", help="The dataset, as for `spikemesh init`. A sample of up to 300 MB is downloaded."
        ),
    ] = None,
    column: Annotated[list[str] | None, typer.Option(help=f"{COLUMN_HELP} Default: text.")] = None,
    data_gb: Annotated[
        float | None, _number_option(help="Size of a remote dataset's text in GB, to plan without --data.")
    ] = None,
    tokens_per_s: Annotated[
        float | None,
        _number_option(
            help="A worker's speed in tokens/s, as `spikemesh doctor --bench` prints it. Default: a rule of thumb."
        ),
    ] = None,
    as_json: Annotated[bool, JSON_OPTION] = False,
) -> None:
    """Estimate a run's model size, memory, disk, traffic, rounds and duration.

    The command names the run's bottleneck, and says where each input comes from. It cannot predict the loss. It quotes
    the speedups that were measured with small models, and warns if the budget has too few rounds for the workers. For a
    public run, it also estimates how late the guests' work comes back to them, and what that does to the speedup.

    \b
    Examples:
      spikemesh plan --preset dense-25m
      spikemesh plan --model hf:HuggingFaceTB/SmolLM2-135M
      spikemesh plan --preset sparse-10b --workers 50 --mbit 50 --tokens 25B --data-gb 500
      spikemesh plan --preset dense-85m --public --guests 50 --link 100/20 --monthly-gb 1000
      spikemesh plan --preset dense-85m --data hf:HuggingFaceFW/fineweb-edu:sample-100BT
      spikemesh plan --preset dense-85m --set train.inner_steps=512 --tokens-per-s 4000 --json
    """
    from spikemesh.lm.create import check_round_length
    from spikemesh.lm.data.estimate import estimate_dataset, estimate_plain_dataset
    from spikemesh.lm.dataset_review import review_dataset
    from spikemesh.lm.plan.aggregator import NoSlots
    from spikemesh.lm.plan.planner import Scenario, plan_run
    from spikemesh.lm.plan.rules_of_thumb import estimate_bytes_per_token
    from spikemesh.models.new_run import choose_model, refuse_unused_overrides
    from spikemesh.models.spiking.family import SpikingFamily
    from spikemesh.models.spiking.size import estimate_spiking_size
    from spikemesh.run.config.link import HOME_LINK, check_monthly_gb, parse_link
    from spikemesh.ui.cli.render.public_plan import (
        iter_aggregator_rows,
        iter_capacity_rows,
        iter_public_advice,
        iter_round_rows,
    )

    if not public:
        refuse_options(context, ["aggregators", "link", "monthly_gb"], "applies only to a public run (--public)")
    workers = workers or (DEFAULT_GUESTS if public else DEFAULT_MEMBERS)
    mbit = mbit or (GUEST_MBIT if public else MEMBER_MBIT)
    if data:
        refuse_options(context, ["data_gb"], "has no effect with --data, which is measured")
    else:
        refuse_options(context, ["column"], "applies only with --data")

    is_spiking = model in (None, SpikingFamily.name)
    if is_spiking:
        preset = preset or DEFAULT_PRESET
    else:
        require_extras("train", what="planning for this model")
    overrides = parse_preset_overrides(assignments, tokens)
    with usage_errors():
        configs = choose_model(model, preset, overrides)
        refuse_unused_overrides(configs, overrides)
        check_round_length(configs, public=public)
    with usage_errors("--link"):
        aggregator_link = HOME_LINK if link is None else parse_link(link)
    if monthly_gb is not None:
        with usage_errors("--monthly-gb"):
            check_monthly_gb(monthly_gb)
        aggregator_link = aggregator_link._replace(monthly_gb=monthly_gb)

    dataset = None
    corpus = None
    if data_gb is not None:
        dataset = estimate_plain_dataset(round(data_gb * 1e9))
    elif data:
        corpus = _sample_dataset(data, join_columns(column), configs)
        dataset = estimate_dataset(corpus.listing, corpus.num_dataset_bytes)
        notices = review_dataset(
            corpus,
            num_tokens=configs.train.budget_tokens,
            bytes_per_token=estimate_bytes_per_token(configs.family.vocab_size),
            accept=True,  # A plan changes nothing, so a warning is enough.
        )
        print(*notices, sep="\n", end="\n\n", file=sys.stderr if as_json else sys.stdout)

    scenario = Scenario(
        num_workers=workers,
        mbit=mbit,
        dataset=dataset,
        tokens_per_s=tokens_per_s,
        restore_gb=NodeConfig().restore_gb,
        is_public=public,
        num_aggregators=aggregators or 1,
        link=aggregator_link,
    )
    try:
        result = plan_run(configs, scenario)
    except NoSlots as error:
        raise typer.BadParameter(str(error), param_hint="--monthly-gb") from error
    spiking = estimate_spiking_size(configs.model) if is_spiking else None
    if as_json:
        further = {"spiking": spiking, "measured_speedups": MEASURED_SPEEDUPS}
        print_json({"model": model, "preset": preset, **msgspec.to_builtins(result), **msgspec.to_builtins(further)})
        return
    name = escape_name(str(preset if is_spiking else model))
    size = format_model_size(result.size.num_parameters, result.size.num_weights)
    print(f"{name}: {size}, {format_count(workers, 'guest' if public else 'worker')} at {mbit:g} Mbit/s")
    public_sections = {}
    if public:
        public_sections["Rounds"] = iter_round_rows(configs, result)
        public_sections["Capacity"] = iter_capacity_rows(configs, result)
        public_sections["Each aggregator"] = iter_aggregator_rows(result)
    step_tokens = configs.train.batch_size * configs.train.seq_len
    sections = {
        "The model": _iter_model_rows(result, spiking),
        "Each node": _iter_node_rows(result),
        **public_sections,
        "The run": _iter_run_rows(result),
        "Measured speedups": iter_speedup_rows(result, step_tokens, configs.family.num_parameters),
        "Inputs": _iter_input_rows(result),
    }
    for title, rows in sections.items():
        print(f"\n{title}")
        for label, text in rows:
            print(f"  {label:<25}{text}")
    timing = result.timing
    if tokens_per_s is None:
        options = format_model_options(model, preset, assignments or ())
        print(
            "\nThe durations rest on a rule of thumb, and a real worker may be far slower. Measure a typical one with "
            f"`spikemesh doctor --bench {options}`, and pass its speed as --tokens-per-s."
        )
    if public:
        for advice in iter_public_advice(result):
            print(f"\n{advice}")
    elif timing.bottleneck != "training":
        factor = timing.round_s / timing.busy_s["training"]
        print(
            f"\nNodes cannot keep up with the updates, so these times assume that training slows down by a factor of "
            f"{factor:,.1f}. To avoid that, raise train.inner_steps or lower outer.topk_fraction."
        )
    if result.num_rounds < result.num_needed_rounds:
        print(f"\n{describe_waste(result)}")
    if public and timing.duration_s < SHORT_RUN_S:
        print(
            f"\nWarning: the budget is spent after {format_duration(timing.duration_s)}, before most guests have "
            f"joined. At this throughput, a day takes {format_tokens(round(86_400 * timing.tokens_per_s))} tokens "
            "(--tokens)."
        )


def _sample_dataset(locations: list[str], column: str | None, configs: Preset) -> Corpus:
    from spikemesh.lm.data import Corpus
    from spikemesh.lm.data.listing import DEFAULT_COLUMN
    from spikemesh.lm.dataset_review import UNUSED_COLUMN
    from spikemesh.utils.files.hub import join_locations

    with show_progress() as progress:
        corpus = Corpus.load(
            join_locations(locations),
            column=DEFAULT_COLUMN if column is None else column,
            chat_template=configs.family.chat_template,
            progress=progress,
        )
    if column is not None and not corpus.has_tables:
        raise typer.BadParameter(UNUSED_COLUMN)
    return corpus


def _iter_model_rows(plan: RunPlan, spiking: SpikingSize | None) -> Iterator[tuple[str, str]]:
    size = plan.size
    update = format_bytes(plan.update_bytes)
    if size.num_weights == size.num_parameters:
        yield "update", update
        yield "parameters", f"{size.num_parameters:,}"
    else:
        ratio = size.num_weights / size.num_parameters
        yield "update", f"{update}. A dense model with as many weights would send {ratio:.1f} times as much"
        yield "trainable parameters", f"{size.num_parameters:,}"
    if spiking is None:
        return
    yield "  synapses", f"{spiking.num_synapses:,}"
    yield "  others", f"{spiking.num_other_parameters:,} (embedding, convolutions, thresholds, leaks)"
    if size.num_weights != size.num_parameters:
        zeros = format_percent(1 - size.num_parameters / size.num_weights)
        yield "dense weights", f"{size.num_weights:,} ({zeros} are always zero)"
    yield "shape", f"{format_count(spiking.num_layers, 'block')}, {spiking.num_neurons:,} neurons"
    yield "model file", _format_by_weight_format(spiking.file_bytes)
    yield "generation memory", _format_by_weight_format(spiking.inference_bytes)
    yield "operations per token", f"{spiking.operations:,} ({spiking.synaptic_events:,} synaptic events)"


def _format_by_weight_format(sizes: Mapping[str, int]) -> str:
    phrases = []
    for weight_format, num_bytes in sizes.items():
        name = "fp32" if weight_format == "float" else weight_format
        phrases.append(f"{format_bytes(num_bytes)} in {name}")
    return ", ".join(phrases)


def _iter_node_rows(plan: RunPlan) -> Iterator[tuple[str, str]]:
    size = plan.size
    yield "device memory", f"{format_bytes(size.gpu_bytes)} on a GPU, one sequence at a time in half precision"
    smallest = f"with activation checkpointing and Adafactor, which need {format_bytes(size.min_gpu_bytes)}"
    yield "  smallest card", f"{size.min_card_gb} GB, {smallest}"
    with_gpu = format_bytes(size.gpu_host_bytes)
    on_cpu = format_bytes(size.train_bytes)
    following = format_bytes(size.follower_bytes)
    yield "host memory", f"{with_gpu} with a GPU, {on_cpu} on a CPU, {following} without training"
    title = get_sealer_title(is_public=plan.scenario.is_public)
    scoring = format_bytes(size.scoring_bytes)
    where = "" if plan.aggregator is None else " on a CPU"
    yield f"  {title.plural}", f"{scoring} more while they score the validation set{where}, which needs torch"
    yield "disk", f"{format_bytes(plan.disk_bytes)}, or {format_bytes(plan.follower_disk_bytes)} without training"
    yield "  restore points", format_bytes(plan.restore_bytes)
    dataset = plan.scenario.dataset
    if dataset is not None:
        yield "  dataset's cache", format_bytes(plan.cache_bytes)
    yield "  without updates", f"{format_bytes(size.folder_bytes)} (weights, their sums and the training state)"
    traffic = format_bytes(plan.traffic_bytes)
    update = format_bytes(plan.update_bytes)
    if plan.aggregator is None:
        yield "traffic per round", f"{traffic} down and on average as much up ({update} per update)"
    else:
        upload = f"{format_bytes(plan.upload_bytes)} up, for relaying and for its update of {update}"
        yield "traffic per round", f"{traffic} of aggregates down, and {upload}"
    if dataset is None:
        yield "  dataset", "not included, and neither is its cache. Pass --data or --data-gb"
    else:
        yield "  dataset", f"{format_bytes(plan.data_traffic_bytes)} more down"
    down = format_bytes(plan.timing.download_bytes_per_day)
    up = format_bytes(plan.timing.upload_bytes_per_day)
    yield "traffic per day", f"{down} down, {up} up"
    if plan.aggregator is not None:
        rounds_per_month = MONTH_S / plan.timing.round_s
        monthly_bytes = rounds_per_month * (plan.traffic_bytes + plan.upload_bytes) + GOSSIP_BYTES_PER_MONTH
        yield "traffic per month", f"{format_bytes(monthly_bytes)} in both directions together, including gossip"
        if dataset is not None:
            yield "  dataset", f"{format_bytes(rounds_per_month * plan.data_traffic_bytes)} more"
    yield "download to join", f"{format_bytes(plan.join_bytes)} at the end of the run"


def _iter_run_rows(plan: RunPlan) -> Iterator[tuple[str, str]]:
    text = format_bytes(plan.text_bytes)
    yield "budget", f"{format_tokens(plan.num_tokens)} tokens, or {text} of text"
    dataset = plan.scenario.dataset
    if dataset is not None and plan.repeated_fraction is not None:
        epochs = f"{plan.text_bytes / dataset.train_bytes:.3g} epochs of {format_bytes(dataset.train_bytes)} of text"
        yield "text read twice", f"{format_percent(plan.repeated_fraction)} of what the workers read, in {epochs}"
    yield "rounds", f"{plan.num_rounds:,}, in each of which a worker trains on {plan.round_tokens:,} tokens"
    timing = plan.timing
    text_speed = f"{format_bytes(round(timing.bytes_per_s))}/s of text"
    yield "throughput", f"{timing.tokens_per_s:,.0f} tokens/s ({text_speed}), which is not a measure of progress"
    days = timing.duration_s / 86_400
    yield "budget lasts", f"{days:,.1f} days" if days >= 1 else format_duration(timing.duration_s)
    yield "round length", format_duration(timing.round_s) if timing.round_s >= 1 else f"{timing.round_s:.2g} s"
    shares = ", ".join(f"{name} {busy_s / timing.round_s:.0%}" for name, busy_s in timing.busy_s.items())
    yield "bottleneck", f"{timing.bottleneck} (busy: {shares})"
    for name, count in timing.max_workers.items():
        yield f"{name} saturates", f"above {count:,} workers"
    yield "time to join", format_duration(timing.join_s) if math.isfinite(timing.join_s) else "never catches up"
    away = format_duration(timing.sealers_away_s)
    budget_gb = plan.budget_bytes / 1e9
    title = get_sealer_title(is_public=plan.scenario.is_public)
    yield f"{title.plural} may be away", f"{away} (more if every node's keep-gb is above {budget_gb:.3g})"


def _iter_input_rows(plan: RunPlan) -> Iterator[tuple[str, str]]:
    for item in plan.inputs:
        yield item.name, f"{item.origin:<10}{item.quantity}, {item.note}"
