"""Estimate what a run asks of each worker, how long it takes, and what limits its size. This is `spikemesh plan`.

A worker streams its part of the dataset. Every node also downloads every update, and *merges* it into the
accumulator, its integer sum of all updates. A node's traffic and merge time per round therefore grow with the number of
workers, while its training time hardly does. The three work in parallel, so the slowest sets the length of a round.
All workers are assumed to be alike and always online.

In a public run the workers are guests, and a round lasts a set time. In it, a guest sends each fragment once, and
merges each aggregator's aggregates, whatever the number of guests. `aggregator.py` estimates what those nodes need,
`default_round.py` chooses the length of a round, and `delay.py` says how late the guests' work comes back.

A plan counts tokens, which is not the same as progress. `speedups.py` has what is known about that.

All durations follow from a worker's training speed. The user measures it, or else `guess_tokens_per_s` applies.

A step costs the same for any tokens, so speeds and rounds are counted in tokens. The bytes per token convert them to
amounts of text.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Literal, NamedTuple

import msgspec

from spikemesh.diloco.round_length import MAX_LAG
from spikemesh.lm.data.estimate import DatasetEstimate
from spikemesh.lm.plan.aggregator import AggregatorPlan, estimate_served_copies, plan_aggregator
from spikemesh.lm.plan.default_round import choose_min_round_s
from spikemesh.lm.plan.delay import GUEST_S_PER_PARAMETER, Delay, estimate_delay
from spikemesh.lm.plan.rules_of_thumb import (
    GPU_FLOP_PER_S,
    estimate_bytes_per_token,
    guess_flop_per_s,
    guess_tokens_per_s,
)
from spikemesh.lm.plan.size import SizeEstimate, estimate_footprint, estimate_size
from spikemesh.lm.plan.speedups import count_needed_rounds, count_useful_workers, estimate_speedup
from spikemesh.lm.presets import Preset
from spikemesh.public.limits import compute_max_update_tokens
from spikemesh.public.signs import Selection
from spikemesh.run.config.link import HOME_LINK, Link
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.costs.capacity import ENTRY_BYTES, MAX_HOST_BYTES, RECORD_BYTES, VALUE_BYTES, Footprint
from spikemesh.run.costs.usage import DAY_S
from spikemesh.swarm.codec import max_delta_bytes
from spikemesh.swarm.crdt.aggregates import (
    PROTOCOL_OVERHEAD,
    RELAYED_COPIES,
    UNPACED_HISTORY_BYTES,
    compute_default_round_s,
    compute_paced_round_s,
    estimate_guest_traffic,
)
from spikemesh.swarm.crdt.branches import MAX_WORKERS, VECTOR_ENTRY
from spikemesh.swarm.crdt.history import INDEX_BYTES_PER_RECORD

PASS_S_PER_PARAMETER = 25e-9
MERGE_S_PER_VALUE = 10e-9
"""Merging a batch of updates takes one pass over the accumulator, and some time for each value that they send."""
MERGE_BATCH = 32
"""The most updates that share one such pass."""
MERGES_PER_UPDATE = 2
"""A node adds an update to its current sum on arrival, and to the sum of the history when a manifest lists it."""
PUBLISH_S_PER_PARAMETER = 150e-9
"""The time for computing an update and saving the training state, once per round.

A GPU goes on training meanwhile, for up to the fraction `MAX_LAG` of a round, and then waits.
"""
ROUND_COPY_S_PER_PARAMETER = 20e-9
REBASE_COPY_S_PER_PARAMETER = 2e-9
"""A GPU waits while a member's state is copied at the end of a round, and its weights after a rebase."""
REBASE_INTERVAL_S_PER_PARAMETER = 200e-9
"""The shortest time between two rebases. A rebase adds the other workers' updates to the weights in training."""

Resource = Literal["training", "network", "merging"]
Origin = Literal["measured", "estimated", "assumed"]


class Scenario(msgspec.Struct, frozen=True, kw_only=True):
    """The workers and the data of a planned run. Its budget is part of the preset.

    Attributes:
        num_workers: The number of workers. In a public run, it is also the number that `init` is told to expect.
        mbit: The speed of the slower direction of each worker's connection, in Mbit/s.
        dataset: The sizes of the run's dataset. None leaves its traffic and its cache out of the plan.
        tokens_per_s: Each worker's measured training speed. None uses a rule of thumb.
        keep_gb: Each node's disk budget for updates.
        restore_gb: Each node's disk budget for restore points.
        is_public: Whether the workers are guests, whose updates the aggregators combine.
        num_aggregators: The number of aggregators of a public run.
        link: The connection of each aggregator, with its monthly limit.
    """

    num_workers: int
    mbit: float
    dataset: DatasetEstimate | None = None
    tokens_per_s: float | None = None
    keep_gb: float = NodeConfig().keep_gb
    restore_gb: float = 0.0
    is_public: bool = False
    num_aggregators: int = 1
    link: Link = HOME_LINK


class Input(msgspec.Struct, frozen=True):
    """A figure on which a plan depends."""

    name: str
    value: float
    unit: str
    origin: Origin
    note: str

    @property
    def quantity(self) -> str:
        return f"{self.value:,.0f} {self.unit}" if self.value >= 100 else f"{self.value:.3g} {self.unit}"


class Timing(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a plan that depends on the training speed. An infinite duration never ends."""

    tokens_per_s: float
    """The throughput of all workers together, including their waits. The loss does not fall in proportion to it."""
    bytes_per_s: float
    """The same speed in bytes of text."""
    busy_s: dict[Resource, float]
    """The time for which one round occupies each resource. The three work in parallel."""
    bottleneck: Resource
    round_s: float
    """In a private run, the time of the bottleneck. Workers must slow down to it, or they fall behind."""
    max_workers: dict[Resource, int]
    """The largest swarm with which the network, and one core that merges, keep up with training. Empty if public."""
    join_s: float
    """The time that a node needs to catch up if it joins at the end of the run."""
    sealers_away_s: float
    """The time until workers pause, if the last sealer stops just before it would have sealed."""
    duration_s: float
    """The time until the budget is spent."""
    download_bytes_per_day: int
    upload_bytes_per_day: int
    """A worker's mean traffic. The download includes the dataset."""


class RunPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `plan_run`. Sizes and traffic are those of one node."""

    scenario: Scenario
    """Its workers leave out the guests that would wait for a slot."""
    size: SizeEstimate
    """The model's size, and the memory that each kind of node needs."""
    disk_bytes: int
    """The peak size of a worker's folder, with the history, the stored updates, the restore points and the cache."""
    follower_disk_bytes: int
    """The same for a node that does not train."""
    aggregator_disk_bytes: int | None
    """The same for an aggregator of a public run."""
    restore_bytes: int
    """The part of a worker's that a full set of restore points takes."""
    history_bytes: int
    """The part of each folder that the history takes at the end of the run."""
    update_bytes: int
    """The size of a worker's update."""
    traffic_bytes: int
    """The updates or aggregates that a node downloads per round."""
    upload_bytes: int
    """What a worker uploads per round on average, including its own update."""
    data_traffic_bytes: int
    """What a worker downloads of the dataset per round."""
    cache_bytes: int
    """The most that a worker keeps of the dataset."""
    join_bytes: int
    """What a node downloads if it joins at the end: the initial weights, the history, its sum, and the tail."""
    budget_bytes: int
    """The disk budget for updates. A node raises `keep_gb` to this if it is too small for the model."""
    round_tokens: int
    """The tokens of one worker in one round."""
    is_capped: bool
    """Whether a guest waits in each round, because one update may not claim more tokens."""
    num_rounds: int
    num_needed_rounds: int
    """With fewer rounds than these, much of the workers' training is wasted."""
    num_useful_workers: int
    """The largest swarm for which the budget has enough rounds."""
    num_tokens: int
    """The run's budget."""
    text_bytes: int
    """The size of the text of those tokens."""
    repeated_fraction: float | None
    """The expected fraction of that text which some worker has read before. None if the dataset is unknown."""
    timing: Timing
    aggregator: AggregatorPlan | None
    """The costs of each aggregator of a public run."""
    num_waiting: int
    """The number of guests beyond the aggregators' slots."""
    paced_round_s: float | None
    """The shortest round that a public run allows once its history is large. None if that does not happen."""
    delay: Delay | None
    """The time until a guest's work comes back to it in an aggregate."""
    speedup: float | None
    """The speedup of a small model with these guests, their delay, and the length and number of their rounds."""
    inputs: tuple[Input, ...]


class _Round(NamedTuple):
    """What the nodes of a run do in one round.

    Attributes:
        num_tokens: The tokens of one worker.
        footprint: Its `topk_fraction` and `update_bytes` describe one update, or an aggregator's aggregates of a round.
        num_published: The number of these in the whole run.
        num_received: The number that one worker downloads.
        upload_bytes: What one worker uploads.
        fixed_s: The length of a guest's round. A member's round lasts as long as its work takes.
        is_capped: Whether a guest could train on more tokens than an update may claim.
    """

    num_tokens: int
    footprint: Footprint
    num_published: int
    num_received: int
    upload_bytes: float
    fixed_s: float | None = None
    is_capped: bool = False


def plan_run(preset: Preset, scenario: Scenario) -> RunPlan:
    """Estimate the costs of training `preset` with the workers of `scenario`.

    Raises:
        NoSlots: If the aggregators' monthly limit is too low for a single guest.
    """
    size = estimate_size(preset, has_mirror=not scenario.is_public)
    footprint = estimate_footprint(preset)
    config = preset.train
    num_workers = scenario.num_workers
    keep_gb = scenario.keep_gb
    token_size = _find_token_size(preset)
    text_bytes = round(config.budget_tokens * token_size.value)

    speed = _find_speed(preset, scenario)
    # A member forwards about as many updates as it receives.
    forwarded_bytes = (num_workers - 1) * footprint.update_bytes * (1 + PROTOCOL_OVERHEAD)
    each_round = _Round(config.round_tokens, footprint, num_workers, num_workers - 1, forwarded_bytes)
    update_bytes = footprint.update_bytes
    aggregator = None
    num_waiting = 0
    if scenario.is_public:
        aggregator = _plan_aggregator(preset, scenario, speed.value)
        num_waiting = max(0, num_workers - aggregator.num_slots)
        num_workers -= num_waiting
        scenario = msgspec.structs.replace(scenario, num_workers=num_workers)
        each_round = _plan_guest_round(preset, aggregator, num_guests=num_workers, tokens_per_s=speed.value)
        update_bytes = Selection().count_bytes(footprint.num_parameters)
    round_tokens = each_round.num_tokens
    num_updates = math.ceil(config.budget_tokens / round_tokens)
    num_rounds = math.ceil(num_updates / num_workers)
    published = each_round.footprint
    num_published = num_updates * each_round.num_published / num_workers

    dataset = scenario.dataset
    traffic_bytes = round(each_round.num_received * published.update_bytes * (1 + PROTOCOL_OVERHEAD))
    data_traffic_bytes = 0
    if dataset is not None:
        download_bytes = dataset.estimate_download_bytes(num_rounds * round_tokens * token_size.value)
        data_traffic_bytes = round(download_bytes / num_rounds * (1 + PROTOCOL_OVERHEAD))

    round_bytes = _estimate_history_bytes_per_round(num_workers, aggregator)
    history_bytes = num_rounds * round_bytes
    paced_round_s = None
    if aggregator is not None and history_bytes > UNPACED_HISTORY_BYTES:
        paced_round_s = compute_paced_round_s(round_bytes / aggregator.num_aggregators)

    # Besides the initial weights and the history, a new node downloads all updates, or their sum and the unsealed ones.
    all_updates_bytes = round(num_published * published.update_bytes)
    sum_and_tail_bytes = published.estimate_snapshot_bytes(num_published) + published.estimate_tail_bytes()
    backlog_bytes = history_bytes + min(all_updates_bytes, sum_and_tail_bytes)

    timing = _estimate_timing(
        scenario,
        each_round,
        steps_s=round_tokens / speed.value,
        bytes_per_token=token_size.value,
        num_rounds=max(1, num_updates / num_workers),
        data_traffic_bytes=data_traffic_bytes,
        backlog_bytes=backlog_bytes,
    )

    delay = None
    speedup = None
    if aggregator is not None:
        delay = estimate_delay(
            preset,
            aggregator,
            num_guests=num_workers,
            guest_mbit=scenario.mbit,
            link=scenario.link,
            tokens_per_s=speed.value,
        )
        round_batches = round_tokens / (config.batch_size * config.seq_len)
        speedup = estimate_speedup(num_workers, num_rounds, delay.total_s / timing.round_s, round_batches)

    restore_bytes = published.estimate_restore_bytes(num_published, scenario.restore_gb)
    cache_bytes = 0 if dataset is None else dataset.cache_bytes
    follower = replace(published, state_bytes=None)
    other_bytes = restore_bytes + history_bytes
    follower_disk_bytes = follower.estimate_folder_bytes(num_published, keep_gb=keep_gb) + other_bytes
    aggregator_disk_bytes = None
    if aggregator is not None:
        resident_bytes = follower.estimate_resident_sums_bytes(num_published)
        own_restore_bytes = replace(follower, is_guest=False).estimate_restore_bytes(num_published, scenario.restore_gb)
        aggregator_disk_bytes = follower_disk_bytes + aggregator.scratch_bytes - resident_bytes
        aggregator_disk_bytes += own_restore_bytes - restore_bytes
        size = msgspec.structs.replace(size, folder_bytes=published.estimate_folder_bytes())
    return RunPlan(
        scenario=scenario,
        size=size,
        disk_bytes=published.estimate_folder_bytes(num_published, keep_gb=keep_gb) + other_bytes + cache_bytes,
        follower_disk_bytes=follower_disk_bytes,
        aggregator_disk_bytes=aggregator_disk_bytes,
        restore_bytes=restore_bytes,
        history_bytes=history_bytes,
        update_bytes=update_bytes,
        traffic_bytes=traffic_bytes,
        upload_bytes=round(each_round.upload_bytes),
        data_traffic_bytes=data_traffic_bytes,
        cache_bytes=cache_bytes,
        join_bytes=footprint.initial_bytes + backlog_bytes,
        budget_bytes=published.get_budget_bytes(keep_gb),
        round_tokens=round_tokens,
        is_capped=each_round.is_capped,
        num_rounds=num_rounds,
        num_needed_rounds=count_needed_rounds(num_workers),
        num_useful_workers=count_useful_workers(num_updates),
        num_tokens=config.budget_tokens,
        text_bytes=text_bytes,
        repeated_fraction=None if dataset is None else dataset.estimate_repeated_fraction(text_bytes, num_workers),
        timing=timing,
        aggregator=aggregator,
        num_waiting=num_waiting,
        paced_round_s=paced_round_s,
        delay=delay,
        speedup=speedup,
        inputs=(speed, token_size, *_list_dataset_inputs(dataset), *_list_other_inputs(scenario, update_bytes)),
    )


def _plan_aggregator(preset: Preset, scenario: Scenario, tokens_per_s: float) -> AggregatorPlan:
    """Plan with the rounds that the run has after `init`, once the admin has named the further aggregators."""
    min_round_s = choose_min_round_s(preset, scenario.link, scenario.num_workers)
    default_round_s = compute_default_round_s(preset.family.num_parameters, scenario.num_aggregators, min_round_s)
    return plan_aggregator(
        preset,
        scenario.num_aggregators,
        set_round_s=preset.outer.round_s or default_round_s,
        num_guests=scenario.num_workers,
        tokens_per_s=tokens_per_s,
        link=scenario.link,
    )


def _plan_guest_round(preset: Preset, aggregator: AggregatorPlan, *, num_guests: int, tokens_per_s: float) -> _Round:
    """Estimate a guest's round, in which it trains on as many tokens as it can and may."""
    guest = replace(estimate_footprint(preset), is_guest=True, num_fragments=aggregator.num_fragments)
    aggregate = guest.as_aggregate(aggregator.num_aggregators)
    num_aggregates = min(aggregator.num_aggregators, num_guests)  # An aggregator without guests publishes nothing.
    # A guest works on a fragment between two steps, and saves no state.
    steps_s = aggregator.round_s - GUEST_S_PER_PARAMETER * aggregate.num_parameters
    possible_tokens = math.ceil(steps_s * tokens_per_s)
    max_tokens = compute_max_update_tokens(
        budget_tokens=preset.train.budget_tokens, round_tokens=preset.train.round_tokens
    )
    num_tokens = min(possible_tokens, max_tokens)
    # Guests need not relay the copies that an aggregator uploads itself. In a small run, those are most of them.
    traffic = estimate_guest_traffic(aggregate.num_parameters, aggregator.num_aggregators)
    served_share = estimate_served_copies(num_guests) / num_guests
    upload_bytes = traffic.upload_bytes - served_share * RELAYED_COPIES * traffic.download_bytes
    return _Round(
        num_tokens,
        aggregate,
        num_published=num_aggregates,
        num_received=num_aggregates,
        upload_bytes=upload_bytes,
        fixed_s=aggregator.slowdown * aggregator.round_s,
        is_capped=num_tokens < possible_tokens,
    )


def _find_token_size(preset: Preset) -> Input:
    """Interpolate the bytes per token of prose for the preset's vocabulary."""
    vocab_size = preset.family.vocab_size
    bytes_per_token = estimate_bytes_per_token(vocab_size)
    return Input("token size", bytes_per_token, "bytes", "assumed", f"for English prose and {vocab_size:,} tokens")


def _find_speed(preset: Preset, scenario: Scenario) -> Input:
    """Return the user's measured speed, or else guess that of the device which a worker would choose."""
    if scenario.tokens_per_s is not None:
        return Input("training speed", scenario.tokens_per_s, "tokens/s", "measured", "as given")
    num_parameters = preset.family.num_parameters
    flop_per_s = guess_flop_per_s(num_parameters)
    device = "GPU" if flop_per_s == GPU_FLOP_PER_S else "CPU"
    note = f"a rule of thumb: 6 FLOP per parameter and token, on a {device} with {flop_per_s / 1e12:g} TFLOP/s"
    return Input("training speed", guess_tokens_per_s(num_parameters, flop_per_s), "tokens/s", "assumed", note)


def _estimate_timing(
    scenario: Scenario,
    each_round: _Round,
    *,
    steps_s: float,
    bytes_per_token: float,
    num_rounds: float,
    data_traffic_bytes: int,
    backlog_bytes: int,
) -> Timing:
    """Estimate the durations of a run in which a worker's steps of one round take `steps_s`."""
    num_workers = scenario.num_workers
    footprint = each_round.footprint
    num_parameters = footprint.num_parameters
    link_bytes_per_s = scenario.mbit * 1e6 / 8
    payload_bytes_per_s = link_bytes_per_s / (1 + PROTOCOL_OVERHEAD)
    data_s = data_traffic_bytes / link_bytes_per_s

    # One update's cost. Merges are counted in full batches, because updates queue up once merging is slow.
    download_s = footprint.update_bytes / payload_bytes_per_s
    merge_s = num_parameters * (PASS_S_PER_PARAMETER / MERGE_BATCH + MERGE_S_PER_VALUE * footprint.topk_fraction)
    relaying_s = each_round.num_received * download_s
    busy_s: dict[Resource, float] = {
        "training": _estimate_training_s(num_parameters, steps_s, each_round.num_received),
        "network": relaying_s + data_s,
        "merging": each_round.num_published * MERGES_PER_UPDATE * merge_s,
    }
    max_workers: dict[Resource, int] = {}
    if each_round.fixed_s is not None:
        # A guest that cannot keep up with the aggregates pauses, and an empty cohort gives no aggregate.
        round_s = max(each_round.fixed_s, busy_s["network"], busy_s["merging"])
        busy_s["training"] = steps_s + GUEST_S_PER_PARAMETER * num_parameters
    else:
        round_s = max(busy_s.values())
        large_swarm_round_s = _estimate_training_s(num_parameters, steps_s, math.inf)
        max_workers["network"] = 1 + math.floor(max(0, large_swarm_round_s - data_s) / download_s)
        max_workers["merging"] = math.floor(large_swarm_round_s / (MERGES_PER_UPDATE * merge_s))

    # A node that is catching up also downloads all new updates, so only the rest of its connection serves the backlog.
    free_share = 1 - each_round.num_published * download_s / round_s
    catch_up_s = backlog_bytes / (free_share * payload_bytes_per_s) if free_share > 0 else math.inf

    # Nodes may delete only sealed updates. Without a sealer, workers pause once the disk budget is full.
    reserved_bytes = max_delta_bytes(num_parameters) + footprint.estimate_tail_bytes()
    num_fitting_updates = (footprint.get_budget_bytes(scenario.keep_gb) - reserved_bytes) / footprint.update_bytes

    tokens_per_s = num_workers * each_round.num_tokens / round_s
    return Timing(
        tokens_per_s=tokens_per_s,
        bytes_per_s=tokens_per_s * bytes_per_token,
        busy_s=busy_s,
        bottleneck=max(busy_s, key=busy_s.__getitem__),
        round_s=round_s,
        max_workers=max_workers,
        join_s=footprint.initial_bytes / payload_bytes_per_s + catch_up_s,
        sealers_away_s=num_fitting_updates / each_round.num_published * round_s,
        duration_s=num_rounds * round_s,
        download_bytes_per_day=round((relaying_s + data_s) / round_s * link_bytes_per_s * DAY_S),
        upload_bytes_per_day=round(each_round.upload_bytes / round_s * DAY_S),
    )


def _estimate_history_bytes_per_round(num_workers: int, aggregator: AggregatorPlan | None) -> int:
    """Estimate what a round of all workers adds to the history on each node's disk."""
    record_bytes = RECORD_BYTES + INDEX_BYTES_PER_RECORD
    if aggregator is None:
        return num_workers * (record_bytes + VECTOR_ENTRY.size * min(num_workers - 1, MAX_WORKERS))
    return aggregator.num_aggregators * aggregator.num_fragments * record_bytes + num_workers * ENTRY_BYTES


def _estimate_training_s(num_parameters: int, steps_s: float, num_received: float) -> float:
    """Add the waits for publishing and for applying the others' updates to the time of one round's steps."""
    num_rebases = min(num_received, steps_s / (REBASE_INTERVAL_S_PER_PARAMETER * num_parameters))
    publishing_s = num_parameters * PUBLISH_S_PER_PARAMETER
    copying_s = num_parameters * (ROUND_COPY_S_PER_PARAMETER + num_rebases * REBASE_COPY_S_PER_PARAMETER)
    return steps_s + copying_s + max(0, publishing_s - MAX_LAG * steps_s)


def _list_dataset_inputs(dataset: DatasetEstimate | None) -> tuple[Input, ...]:
    if dataset is None:
        return ()
    return (
        Input("dataset", dataset.file_bytes / 1e9, "GB", "measured", "in its training files, as listed or given"),
        Input("compression", dataset.compression, "bytes of text per byte", "estimated", "from a sample"),
    )


def _list_other_inputs(scenario: Scenario, update_bytes: int) -> tuple[Input, ...]:
    per_parameter = "ns per parameter"
    changes = "for the sign of every change" if scenario.is_public else "for changes to random parameters"
    return (
        Input("connection", scenario.mbit, "Mbit/s", "assumed", "in both directions, always online"),
        Input("update size", update_bytes / 1e6, "MB", "estimated", changes),
        Input("protocol overhead", 100 * PROTOCOL_OVERHEAD, "%", "assumed", "on top of all downloads"),
        Input(
            "accumulator pass", 1e9 * PASS_S_PER_PARAMETER, per_parameter, "assumed", f"for up to {MERGE_BATCH} updates"
        ),
        Input("merging", 1e9 * MERGE_S_PER_VALUE, "ns per sent value", "assumed", "in addition to the pass"),
        Input("publishing", 1e9 * PUBLISH_S_PER_PARAMETER, per_parameter, "assumed", "once per round, beside training"),
        Input("accumulator on disk", VALUE_BYTES, "bytes per changed parameter", "assumed", "for each copy"),
        Input("memory for merging", MAX_HOST_BYTES / 1e6, "MB", "assumed", "at most, for any model"),
    )
