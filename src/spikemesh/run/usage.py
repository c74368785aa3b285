"""Tell a volunteer how much disk, memory and traffic a new node will use, before it downloads the weights.

The sizes come from `capacity`. The traffic also depends on how fast the workers train and on how many there are, which
a new node does not know. So the statement names the speed that it assumes, and gives a private run's traffic for each
worker. In a public run, each sealer publishes one pool per round, however many guests there are.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from spikemesh.notices import Code, Notice
from spikemesh.run.capacity import (
    FOLLOWER_PROCESS_BYTES,
    PROTOCOL_OVERHEAD,
    TYPICAL_SEALERS,
    Footprint,
    estimate_host_bytes,
    read_footprint,
    read_update_settings,
)
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.swarm.crdt import Genesis
from spikemesh.swarm.pooling.limits import compute_default_round_s
from spikemesh.utils.units import format_bytes, format_duration

DAY_S = 86_400

GOSSIP_BYTES_PER_DAY = 150_000_000
"""What a node sends, and also receives, to compare its records with those of its peers. Measured among six nodes."""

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
    footprint = read_footprint(genesis, None if training is None else training.state_bytes)
    num_updates = math.inf  # The budget does not limit the number of pools, because a pool may hold few tokens.
    if not genesis.is_public and genesis.budget_tokens is not None and genesis.round_tokens is not None:
        num_updates = math.ceil(genesis.budget_tokens / genesis.round_tokens)

    disk_bytes = LOG_BYTES + footprint.estimate_folder_bytes(num_updates, keep_gb=config.keep_gb)
    disk_bytes += footprint.estimate_restore_bytes(num_updates, config.restore_gb)
    memory_bytes = FOLLOWER_PROCESS_BYTES + estimate_host_bytes(genesis.num_coordinates)
    if training is not None:
        disk_bytes += training.cache_bytes
        memory_bytes = training.memory_bytes
    memory = f"about {format_bytes(memory_bytes)}"
    if training is not None and training.gpu_bytes:
        memory += f" besides the GPU's libraries, and {format_bytes(training.gpu_bytes)} on the GPU"

    first_bytes = genesis.init_bytes + footprint.estimate_snapshot_bytes(num_updates)
    lines = [
        "this node will use:",
        f"  disk     up to {format_bytes(disk_bytes)} in {folder}",
        f"  memory   {memory}",
        f"  traffic  about {format_bytes(first_bytes)} for the model,",
    ]
    traffic = _estimate_traffic(genesis, footprint, num_updates, training)
    lines += [f"           {line}" for line in traffic.lines]
    lines.append("to use less, see --keep-gb and --restore-gb (disk), --micro-batch (memory) and --max-mbit (upload)")
    return Notice.info(
        Code.USAGE_ESTIMATED,
        lines,
        disk_bytes=disk_bytes,
        memory_bytes=memory_bytes,
        gpu_bytes=0 if training is None else training.gpu_bytes,
        first_bytes=first_bytes,
        download_bytes=traffic.download_bytes,
        upload_bytes=traffic.upload_bytes,
    )


class _Traffic(NamedTuple):
    """A node's traffic per day, and the lines that describe it."""

    download_bytes: int
    upload_bytes: int
    lines: list[str]


def _estimate_traffic(
    genesis: Genesis, footprint: Footprint, num_updates: float, training: TrainingUsage | None
) -> _Traffic:
    """Estimate the traffic after the first download. A node sends as much as it receives, its own updates included."""

    def count_bytes(count: float) -> float:
        return (1 + PROTOCOL_OVERHEAD) * min(count, num_updates) * footprint.update_bytes

    if genesis.is_public:
        default_round_s = compute_default_round_s(genesis.num_coordinates, TYPICAL_SEALERS)
        round_s = read_update_settings(genesis).round_s or default_round_s
        update_bytes = count_bytes(TYPICAL_SEALERS * DAY_S / round_s)
        conditions = [
            f"with {TYPICAL_SEALERS} sealers and rounds of {format_duration(round_s)}, for any number of guests"
        ]
    elif training is not None and genesis.round_tokens is not None:
        update_bytes = count_bytes(DAY_S * training.tokens_per_s / genesis.round_tokens)
        conditions = [
            f"with one other worker; each further one adds {format_bytes(update_bytes)} each way",
            f"this assumes {training.tokens_per_s:,.0f} tokens/s per worker, and faster ones need more",
        ]
    else:
        update_bytes = 0.0
        conditions = [f"and {format_bytes(count_bytes(1))} each way for each update of a worker"]

    data_bytes = 0.0 if training is None else (1 + PROTOCOL_OVERHEAD) * training.data_bytes_per_day
    upload_bytes = update_bytes + GOSSIP_BYTES_PER_DAY
    download_bytes = upload_bytes + data_bytes
    download = format_bytes(download_bytes)
    upload = format_bytes(upload_bytes)
    dataset = f" ({format_bytes(data_bytes)} of it for the dataset)" if data_bytes else ""
    lines = [f"then about {download} down{dataset} and {upload} up per day,", *conditions]
    if math.isfinite(num_updates):
        lines.append(f"all updates in the run's budget together have at most {format_bytes(count_bytes(num_updates))}")
    return _Traffic(round(download_bytes), round(upload_bytes), lines)
