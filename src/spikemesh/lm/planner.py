"""Estimate what a run asks of each worker, how long it takes, and what limits its size.

Every node receives and merges every update. A node's traffic and merge time per round therefore grow with the number of
workers, while its training time does not. A resource *saturates* at the swarm size at which one round's updates
take longer than a round. All workers are assumed to be alike and always online.

This module needs torch only to count the operations of a training step. Without torch, it uses a formula.
"""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cache
from importlib.util import find_spec
from typing import Literal

import msgspec

from spikemesh.diloco.hook import MAX_LAG
from spikemesh.lm.model import ModelConfig
from spikemesh.lm.presets import Preset
from spikemesh.lm.size import SizeEstimate, estimate_footprint, estimate_size
from spikemesh.lm.train import TrainConfig
from spikemesh.lm.train.speed import T4, add_costs, fits_t4, guess_costs
from spikemesh.run.capacity import MAX_HOST_BYTES, VALUE_BYTES, Footprint
from spikemesh.swarm.codec import max_delta_bytes
from spikemesh.swarm.roles.sealer import SEAL_DELTAS, SEAL_RECORDS

PROTOCOL_OVERHEAD = 0.1
"""Packet headers, records and repeated downloads, as a fraction of the payload."""

PASS_S_PER_PARAMETER = 25e-9
MERGE_S_PER_VALUE = 10e-9
"""Merging a batch of updates takes one pass over the accumulator, and some time for each value that they send."""
MERGE_BATCH = 32
MERGES_PER_UPDATE = 2
"""A node adds an update when it arrives, and adds it to the sealed accumulator when a manifest lists it."""
PUBLISH_S_PER_PARAMETER = 150e-9
"""Computing an update and saving the training state, once per round. A GPU trains on for `MAX_LAG` of a round."""
ROUND_COPY_S_PER_PARAMETER = 20e-9
REBASE_COPY_S_PER_PARAMETER = 2e-9
"""A GPU waits while its state is copied at the end of a round, and its weights after a rebase."""
REBASE_INTERVAL_S_PER_PARAMETER = 200e-9
"""A rebase applies the other workers' updates, but at most once per interval."""

Resource = Literal["training", "network", "merging"]
Origin = Literal["measured", "counted", "estimated", "assumed"]


class Scenario(msgspec.Struct, frozen=True, kw_only=True):
    """The workers of a planned run.

    Attributes:
        num_workers: The number of workers.
        mbit: The speed of the slower direction of each worker's connection, in Mbit/s.
        data_gb: The text that all workers together train on. None trains for the preset's number of rounds.
        tokens_per_s: Each worker's measured training speed. None estimates that of a T4.
        keep_gb: Each node's disk budget for updates.
        restore_gb: Each node's disk budget for restore points.
    """

    num_workers: int
    mbit: float
    data_gb: float | None = None
    tokens_per_s: float | None = None
    keep_gb: float
    restore_gb: float = 0.0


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


class RunPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `plan_run`. Sizes and traffic are those of one node. An infinite duration never ends."""

    scenario: Scenario
    size: SizeEstimate
    """The model's size, and the memory that each kind of node needs."""
    fits_t4: bool
    disk_bytes: int
    """The peak size of a worker's folder, including the stored updates and the restore points."""
    follower_disk_bytes: int
    restore_bytes: int
    """The part of both that a full set of restore points takes."""
    traffic_bytes: int
    """What a node downloads per round. On average it uploads as much, because each download is a peer's upload."""
    busy_s: dict[Resource, float]
    """The time for which one round occupies each resource. The three work in parallel."""
    bottleneck: Resource
    round_s: float
    """The time of the bottleneck. If that is not training, workers must slow down to it, or they fall behind."""
    max_workers: dict[Resource, int]
    """The largest swarm with which the network, and one core that merges, keep up with training."""
    join_bytes: int
    """What a node downloads if it joins at the end of the run: initial weights, a snapshot and the unsealed updates."""
    join_s: float
    sealers_away_s: float
    """The time until workers pause, if the last sealer stops just before it would have sealed."""
    budget_bytes: int
    """The disk budget for updates. A node raises `keep_gb` to this if it is too small for the model."""
    num_rounds: int
    text_bytes: int
    """What all workers together train on."""
    duration_s: float
    inputs: tuple[Input, ...]


def plan_run(preset: Preset, scenario: Scenario) -> RunPlan:
    """Estimate the costs of training `preset` with the workers of `scenario`."""
    footprint = estimate_footprint(preset)
    config = preset.train
    num_workers = scenario.num_workers
    num_parameters = footprint.num_parameters
    round_tokens = config.inner_steps * config.batch_size * config.seq_len
    if scenario.tokens_per_s is None:
        speed, *speed_inputs = _estimate_t4_speed(preset.model, config)
    else:
        speed = Input("training speed", scenario.tokens_per_s, "bytes/s", "measured", "as given")
        speed_inputs = []
    tokens_per_s = speed.value
    payload_bytes_per_s = scenario.mbit * 1e6 / 8 / (1 + PROTOCOL_OVERHEAD)

    # One update's cost. Merges are counted in full batches, because updates queue up once merging is slow.
    download_s = footprint.update_bytes / payload_bytes_per_s
    merge_s = num_parameters * (PASS_S_PER_PARAMETER / MERGE_BATCH + MERGE_S_PER_VALUE * footprint.topk_fraction)
    busy_s: dict[Resource, float] = {
        "training": _estimate_training_s(num_parameters, round_tokens / tokens_per_s, num_workers),
        "network": (num_workers - 1) * download_s,
        "merging": num_workers * MERGES_PER_UPDATE * merge_s,
    }
    bottleneck = max(busy_s, key=busy_s.__getitem__)
    round_s = busy_s[bottleneck]
    large_swarm_round_s = _estimate_training_s(num_parameters, round_tokens / tokens_per_s, math.inf)

    num_rounds = config.num_rounds
    if scenario.data_gb is not None:
        num_rounds = math.ceil(scenario.data_gb * 1e9 / (num_workers * round_tokens))
    num_updates = num_workers * num_rounds
    keep_gb = scenario.keep_gb

    largest_bytes = max_delta_bytes(num_parameters)
    unsealed_bytes = min(SEAL_DELTAS * largest_bytes, SEAL_RECORDS * footprint.update_bytes)
    spare_updates = (footprint.get_budget_bytes(keep_gb) - largest_bytes - unsealed_bytes) / footprint.update_bytes

    # After the initial weights, a new node must also keep up with the updates that are published while it catches up.
    backlog_bytes = footprint.estimate_snapshot_bytes(num_updates) + min(
        unsealed_bytes, num_updates * footprint.update_bytes
    )
    spare_share = 1 - num_workers * download_s / round_s
    catch_up_s = backlog_bytes / (spare_share * payload_bytes_per_s) if spare_share > 0 else math.inf

    restore_bytes = footprint.estimate_restore_bytes(num_updates, scenario.restore_gb)
    follower = replace(footprint, state_bytes=None)
    return RunPlan(
        scenario=scenario,
        size=estimate_size(preset),
        fits_t4=fits_t4(preset.model, config),
        disk_bytes=footprint.estimate_folder_bytes(num_updates, keep_gb=keep_gb) + restore_bytes,
        follower_disk_bytes=follower.estimate_folder_bytes(num_updates, keep_gb=keep_gb) + restore_bytes,
        restore_bytes=restore_bytes,
        traffic_bytes=round((num_workers - 1) * footprint.update_bytes * (1 + PROTOCOL_OVERHEAD)),
        busy_s=busy_s,
        bottleneck=bottleneck,
        round_s=round_s,
        max_workers={
            "network": 1 + math.floor(large_swarm_round_s / download_s),
            "merging": math.floor(large_swarm_round_s / (MERGES_PER_UPDATE * merge_s)),
        },
        join_bytes=footprint.initial_bytes + backlog_bytes,
        join_s=footprint.initial_bytes / payload_bytes_per_s + catch_up_s,
        sealers_away_s=spare_updates / num_workers * round_s,
        budget_bytes=footprint.get_budget_bytes(keep_gb),
        num_rounds=num_rounds,
        text_bytes=num_updates * round_tokens,
        duration_s=num_rounds * round_s,
        inputs=(speed, *speed_inputs, *_list_other_inputs(scenario, footprint)),
    )


def _estimate_training_s(num_parameters: int, steps_s: float, num_workers: float) -> float:
    """Add the waits for publishing and for applying the others' updates to the time of one round's steps."""
    num_rebases = min(num_workers - 1, steps_s / (REBASE_INTERVAL_S_PER_PARAMETER * num_parameters))
    copying_s = num_parameters * (ROUND_COPY_S_PER_PARAMETER + num_rebases * REBASE_COPY_S_PER_PARAMETER)
    publishing_s = num_parameters * PUBLISH_S_PER_PARAMETER
    return steps_s + copying_s + max(0, publishing_s - MAX_LAG * steps_s)


@cache
def _estimate_t4_speed(config: ModelConfig, train_config: TrainConfig) -> tuple[Input, ...]:
    """Return the training speed of a T4, followed by the figures that it depends on."""
    origin: Origin
    if find_spec("torch") is None:
        costs = guess_costs(config, train_config)
        origin = "assumed"
        source = "from a formula; install torch to count"
        settings = "fp16, fused kernels"
    else:
        from spikemesh.lm.train.counter import extrapolate_costs
        from spikemesh.lm.train.device import MIN_FUSED_MICRO_BATCH, plan_for_t4

        plan = plan_for_t4(config, train_config)
        costs = [*extrapolate_costs(config, train_config, plan).values()]
        origin = "counted"
        source = "on the meta device"
        settings = str(plan)
        if plan.micro_batch < MIN_FUSED_MICRO_BATCH:
            settings += "; optimistic, because so few sequences cannot keep a GPU busy"
    tokens_per_s = train_config.batch_size * train_config.seq_len / T4.estimate_s(costs)
    total = add_costs(costs)
    slowdown = f"{T4.uncoalesced_slowdown:g} times less for transposes"
    return (
        Input("training speed", tokens_per_s, "bytes/s", "estimated", f"for a T4 ({settings})"),
        Input("memory traffic", total.traffic_bytes / 1e9, "GB per step", origin, source),
        Input("kernel launches", total.launches, "per step", origin, source),
        Input("fp16 products", total.half_flops / 1e9, "GFLOP per step", origin, source),
        Input("fp32 products", total.float_flops / 1e9, "GFLOP per step", origin, source),
        Input("memory bandwidth", T4.bytes_per_s / 1e9, "GB/s", "assumed", slowdown),
        Input("time per launch", T4.launch_s * 1e6, "microseconds", "assumed", "on a slow host"),
        Input("fp16 speed", T4.half_flops_per_s / 1e12, "TFLOP/s", "assumed", "at the T4's power limit"),
        Input("fp32 speed", T4.float_flops_per_s / 1e12, "TFLOP/s", "assumed", "at the T4's power limit"),
    )


def _list_other_inputs(scenario: Scenario, footprint: Footprint) -> tuple[Input, ...]:
    per_parameter = "ns per parameter"
    return (
        Input("connection", scenario.mbit, "Mbit/s", "assumed", "in both directions, always online"),
        Input("update size", footprint.update_bytes / 1e6, "MB", "measured", "by encoding a random sample"),
        Input("protocol overhead", 100 * PROTOCOL_OVERHEAD, "%", "assumed", "on top of all downloads"),
        Input(
            "accumulator pass", 1e9 * PASS_S_PER_PARAMETER, per_parameter, "assumed", f"for up to {MERGE_BATCH} updates"
        ),
        Input("merging", 1e9 * MERGE_S_PER_VALUE, "ns per sent value", "assumed", "in addition to the pass"),
        Input("publishing", 1e9 * PUBLISH_S_PER_PARAMETER, per_parameter, "assumed", "once per round, beside training"),
        Input("accumulator on disk", VALUE_BYTES, "bytes per changed parameter", "assumed", "for each copy"),
        Input("memory for merging", MAX_HOST_BYTES / 1e6, "MB", "assumed", "at most, for any model"),
    )
