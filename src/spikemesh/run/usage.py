"""Tell a volunteer how much disk, memory and traffic a new node will use, before it downloads the weights.

The sizes come from `capacity`. The traffic also depends on how fast the workers train and on how many there are, which
a new node does not know. So the statement names the speed that it assumes, and gives a private run's traffic for each
worker. In a public run, the sealers' pools have a fixed rate.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from pathlib import Path

from spikemesh.notices import Code, Notice
from spikemesh.run.capacity import (
    FOLLOWER_PROCESS_BYTES,
    PROTOCOL_OVERHEAD,
    Footprint,
    estimate_host_bytes,
    read_footprint,
)
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.swarm.crdt import Genesis
from spikemesh.swarm.pooling.limits import compute_interval_s, compute_pool_fraction
from spikemesh.utils.units import format_bytes

DAY_S = 86_400

LOG_BYTES = 20_000_000
"""The event log and the other files whose size does not depend on the model."""


@dataclass(frozen=True, kw_only=True)
class TrainingUsage:
    """What a worker with the built-in trainer is expected to use.

    Attributes:
        memory_bytes: All of its main memory, without the GPU's libraries.
        gpu_bytes: Its memory on an NVIDIA GPU, or 0 if it uses none.
        state_bytes: The size of one saved training state.
        cache_bytes: The disk space for the text of its dataset.
        tokens_per_s: Its assumed speed.
        data_bytes_per_day: What it downloads of its dataset at that speed.
    """

    memory_bytes: int
    gpu_bytes: int
    state_bytes: int
    cache_bytes: int
    tokens_per_s: float
    data_bytes_per_day: float


def describe_usage(folder: Path, genesis: Genesis, config: NodeConfig, training: TrainingUsage | None) -> Notice:
    """Return the statement for a node with these options. `training` is None if the node does not train."""
    own = read_footprint(genesis, None if training is None else training.state_bytes)
    received = own
    if genesis.is_public:  # A pool may hold a single update, so there can be as many pools as updates.
        received = replace(own, topk_fraction=compute_pool_fraction(own.topk_fraction))
    num_updates = math.inf
    if genesis.budget_tokens is not None and genesis.round_tokens is not None:
        num_updates = math.ceil(genesis.budget_tokens / genesis.round_tokens)

    disk_bytes = LOG_BYTES + received.estimate_folder_bytes(num_updates, keep_gb=config.keep_gb)
    disk_bytes += received.estimate_restore_bytes(num_updates, config.restore_gb)
    memory_bytes = FOLLOWER_PROCESS_BYTES + estimate_host_bytes(genesis.num_coordinates)
    if training is not None:
        disk_bytes += training.cache_bytes
        memory_bytes = training.memory_bytes
    memory = f"about {format_bytes(memory_bytes)}"
    if training is not None and training.gpu_bytes:
        memory += f" besides the GPU's libraries, and {format_bytes(training.gpu_bytes)} on the GPU"

    first_bytes = genesis.init_bytes + received.estimate_snapshot_bytes(num_updates)
    lines = [
        "this node will use:",
        f"  disk     up to {format_bytes(disk_bytes)} in {folder}",
        f"  memory   {memory}",
        f"  traffic  about {format_bytes(first_bytes)} for the model now",
    ]
    lines += [f"           {line}" for line in _describe_traffic(genesis, own, received, num_updates, training)]
    lines.append("to use less, see --keep-gb and --restore-gb (disk), --micro-batch (memory) and --max-mbit (upload)")
    return Notice.info(Code.USAGE_ESTIMATED, lines, disk_bytes=disk_bytes, memory_bytes=memory_bytes)


def _describe_traffic(
    genesis: Genesis, own: Footprint, received: Footprint, num_updates: float, training: TrainingUsage | None
) -> list[str]:
    """Describe the traffic after the first download. A node forwards about as many updates as it receives."""

    def format_traffic(count: float, footprint: Footprint) -> str:
        return format_bytes((1 + PROTOCOL_OVERHEAD) * min(count, num_updates) * footprint.update_bytes)

    rounds_per_day = None
    if training is not None and genesis.round_tokens is not None:
        rounds_per_day = DAY_S * training.tokens_per_s / genesis.round_tokens
    lines = []
    if genesis.is_public:
        pools_per_day = DAY_S / compute_interval_s(own.num_parameters, own.topk_fraction, num_sealers=1)
        lines.append(f"per day, up to {format_traffic(pools_per_day, received)} down and about as much up")
        if rounds_per_day is not None:
            lines.append(f"per day, another {format_traffic(rounds_per_day, own)} up for its own updates")
    elif rounds_per_day is not None:
        lines.append(f"per day, {format_traffic(rounds_per_day, own)} down and as much up for each other worker")
    else:
        lines.append(f"{format_traffic(1, own)} down and about as much up for each update of a worker")
    if training is not None:
        if training.data_bytes_per_day:
            data = format_bytes((1 + PROTOCOL_OVERHEAD) * training.data_bytes_per_day)
            lines.append(f"per day, another {data} down for the dataset")
        lines.append(f"(if a worker trains on {training.tokens_per_s:,.0f} tokens/s; a faster one needs more)")
    if math.isfinite(num_updates):
        lines.append(f"all updates of the run's budget come to at most {format_traffic(num_updates, received)}")
    return lines
