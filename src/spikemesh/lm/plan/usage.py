"""Estimate what a worker will use for training on its chosen device, for the statement of `run/usage.py`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh.lm.data.estimate import estimate_dataset
from spikemesh.lm.data.listing import Listing
from spikemesh.lm.data.local import list_standard_library
from spikemesh.lm.dataset import read_run_dataset
from spikemesh.lm.family import Family
from spikemesh.lm.plan.planner import (
    CORE_FLOP_PER_S,
    GPU_FLOP_PER_S,
    TYPICAL_CORES,
    estimate_bytes_per_token,
    guess_tokens_per_s,
)
from spikemesh.lm.registry import read_family
from spikemesh.lm.train.config import SMALL_MODEL_PARAMETERS, DevicePlan, TrainConfig
from spikemesh.lm.train.memory import PROCESS_BYTES, estimate_device_bytes, estimate_moment_bytes, estimate_state_bytes
from spikemesh.lm.worker_data import START_BYTES
from spikemesh.run.capacity import estimate_host_bytes
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.usage import DAY_S, TrainingUsage, describe_usage
from spikemesh.utils.system.process import usable_cores

if TYPE_CHECKING:
    from spikemesh.swarm.crdt import Genesis


def estimate_usage(
    family: Family, train_config: TrainConfig, plan: DevicePlan, listing: Listing, *, num_threads: int
) -> TrainingUsage:
    """Estimate the usage of a worker that trains on the files of `listing`. With 0 threads, it uses all cores."""
    device_bytes = estimate_device_bytes(family, train_config, plan)
    if plan.device == "cuda":
        moment_bytes = estimate_moment_bytes(family, train_config)
        host_bytes = estimate_host_bytes(family.num_parameters, gpu_moment_bytes=moment_bytes)
        flop_per_s = GPU_FLOP_PER_S
    else:
        host_bytes = estimate_host_bytes(family.num_parameters) + device_bytes
        flop_per_s = CORE_FLOP_PER_S * (num_threads or usable_cores())
    tokens_per_s = guess_tokens_per_s(family.num_parameters, flop_per_s)

    dataset = estimate_dataset(listing)
    tokens_per_day = min(DAY_S * tokens_per_s, train_config.budget_tokens)
    text_bytes = START_BYTES + tokens_per_day * estimate_bytes_per_token(family.vocab_size)
    return TrainingUsage(
        memory_bytes=PROCESS_BYTES + host_bytes,
        gpu_bytes=device_bytes if plan.device == "cuda" else 0,
        state_bytes=estimate_state_bytes(family, train_config),
        cache_bytes=dataset.cache_bytes,
        tokens_per_s=tokens_per_s,
        data_bytes_per_day=dataset.estimate_download_bytes(text_bytes),
    )


def estimate_guest_usage(genesis: Genesis) -> dict[str, int]:
    """Return the numbers that `describe_usage` gives a typical new worker, which has a GPU if the model is large."""
    plan = DevicePlan(micro_batch=1)
    if genesis.num_coordinates >= SMALL_MODEL_PARAMETERS:
        plan = DevicePlan(device="cuda", precision="fp16", micro_batch=1)
    source = read_run_dataset(genesis).source
    # The standard library also stands in for a worker's own files, which need no download either.
    listing = source if isinstance(source, Listing) else list_standard_library()
    train_config = TrainConfig.from_run(genesis.train)
    training = estimate_usage(read_family(genesis), train_config, plan, listing, num_threads=TYPICAL_CORES)
    return describe_usage(Path(), genesis, NodeConfig(), training).fields
