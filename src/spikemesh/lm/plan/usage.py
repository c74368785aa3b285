"""Estimate what a worker will use for training on its chosen device, for the statement of `run/costs/usage.py`."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from typing import TYPE_CHECKING

from spikemesh.lm.data.estimate import DatasetEstimate, bound_text_bytes, estimate_dataset
from spikemesh.lm.data.listing import Listing
from spikemesh.lm.data.local import list_standard_library
from spikemesh.lm.dataset import DATASET_ERRORS, read_run_dataset
from spikemesh.lm.family import Family
from spikemesh.lm.plan.rules_of_thumb import (
    CORE_FLOP_PER_S,
    GPU_FLOP_PER_S,
    TYPICAL_CORES,
    estimate_bytes_per_token,
    guess_tokens_per_s,
)
from spikemesh.lm.registry import read_family
from spikemesh.lm.train.config import GPU_DEVICES, SMALL_MODEL_PARAMETERS, DevicePlan, TrainConfig
from spikemesh.lm.train.memory import (
    GPU_PLAN,
    PROCESS_BYTES,
    estimate_gpu_host_bytes,
    estimate_state_bytes,
    estimate_training_bytes,
)
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.costs.capacity import estimate_host_bytes
from spikemesh.run.costs.usage import DAY_S, Costs, TrainingUsage, estimate_costs
from spikemesh.utils.system.process import usable_cores

if TYPE_CHECKING:
    from spikemesh.swarm.crdt import Genesis, RecordSet, Roster, Settings


def estimate_usage(
    family: Family,
    train_config: TrainConfig,
    plan: DevicePlan,
    dataset: DatasetEstimate,
    *,
    num_threads: int,
    has_mirror: bool = True,
) -> TrainingUsage:
    """Estimate the usage of a worker that trains on `dataset`. With 0 threads, it uses all cores."""
    device_bytes = estimate_training_bytes(family, train_config, plan)
    if plan.device in GPU_DEVICES:
        host_bytes = estimate_gpu_host_bytes(family, train_config, plan, has_mirror=has_mirror)
        max_host_bytes = host_bytes
        flop_per_s = GPU_FLOP_PER_S
    else:
        host_bytes = estimate_host_bytes(family.num_parameters) + device_bytes
        fastest = replace(plan, micro_batch=train_config.batch_size, checkpointing=False, adafactor=False)
        max_host_bytes = host_bytes - device_bytes + estimate_training_bytes(family, train_config, fastest)
        flop_per_s = CORE_FLOP_PER_S * (num_threads or usable_cores())
    tokens_per_s = guess_tokens_per_s(family.num_parameters, flop_per_s)

    text_bytes = DAY_S * tokens_per_s * estimate_bytes_per_token(family.vocab_size)
    return TrainingUsage(
        memory_bytes=PROCESS_BYTES + host_bytes,
        max_memory_bytes=PROCESS_BYTES + max_host_bytes,
        gpu_bytes=device_bytes if plan.device in GPU_DEVICES else 0,
        state_bytes=estimate_state_bytes(family, train_config, adafactor=plan.adafactor),
        cache_bytes=dataset.cache_bytes,
        tokens_per_s=tokens_per_s,
        data_bytes_per_day=dataset.estimate_download_bytes(text_bytes, with_start=True),
    )


def estimate_run_usage(
    genesis: Genesis,
    settings: Settings,
    plan: DevicePlan,
    own_dataset: DatasetEstimate | None = None,
    *,
    num_threads: int,
) -> TrainingUsage:
    """Estimate the usage of a worker that trains on `own_dataset`, or else on the run's dataset.

    A worker of a public run is taken to be a guest, which has no mirror.
    """
    dataset = own_dataset or _estimate_run_dataset(genesis, settings)
    train_config = TrainConfig.from_run(genesis.train)
    return estimate_usage(
        read_family(genesis),
        train_config,
        plan,
        dataset,
        num_threads=num_threads,
        has_mirror=not genesis.is_public,
    )


def _estimate_run_dataset(genesis: Genesis, settings: Settings) -> DatasetEstimate:
    with contextlib.suppress(*DATASET_ERRORS):  # A worker downloads nothing of a dataset that it refuses.
        dataset = read_run_dataset(genesis, settings)
        if isinstance(dataset.source, Listing):
            return estimate_dataset(dataset.source, bound_text_bytes(dataset.source, dataset.num_text_bytes))
    # The standard library also stands in for a worker's own files, which need no download either.
    library = list_standard_library()
    return estimate_dataset(library, library.num_bytes)


def estimate_typical_cpu_usage(roster: Roster) -> TrainingUsage:
    """Estimate the usage of a worker that has no GPU, and only memory for one sequence at a time."""
    return estimate_run_usage(roster.genesis, roster.settings, DevicePlan(micro_batch=1), num_threads=TYPICAL_CORES)


def estimate_typical_costs(roster: Roster, history_bytes: int = 0) -> Costs:
    """Return the costs of a new worker with the default options, which has a GPU if the model is large.

    Args:
        history_bytes: The size of the history when the worker joins.
    """
    plan = DevicePlan(micro_batch=1)
    if roster.genesis.num_coordinates >= SMALL_MODEL_PARAMETERS:
        plan = GPU_PLAN
    training = estimate_run_usage(roster.genesis, roster.settings, plan, num_threads=TYPICAL_CORES)
    return estimate_costs(roster, NodeConfig(), training, history_bytes, is_guest=roster.genesis.is_public)


def estimate_newcomer_costs(records: RecordSet) -> Costs:
    """Return the costs of a typical worker that joins the run in this state."""
    return estimate_typical_costs(records.roster, records.manifest.signed.history_bytes)
