"""Estimate the memory that training needs, from a model's shapes and its family's estimate of the activations.

`train/device.py` chooses a micro-batch from these estimates, and `lm/plan` reports them. `run/costs/capacity.py`
estimates what a node needs apart from training. A family's own optimizers are assumed to need as much as AdamW.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import NamedTuple

from spikemesh.lm.family import Family, has_own_optimizers
from spikemesh.lm.train.config import DevicePlan, TrainConfig, count_stacked
from spikemesh.lm.train.pass_memory import LOSS_BYTES_PER_LOGIT
from spikemesh.run.costs.capacity import WEIGHT_BYTES, estimate_host_bytes
from spikemesh.utils.system.memory import keep_freed_memory

USABLE_FRACTION = 0.85
"""The part of the free memory that a plan may use. The rest is left for fragmentation and library workspaces."""
PROCESS_BYTES = 410_000_000
"""The memory of a worker's process with no model. 80 MB of it is for `torch._dynamo`, which `torch.optim` imports."""
DEVICE_BYTES_PER_PARAMETER = 8
"""The float32 weight and its gradient."""
ADAMW_BYTES_PER_PARAMETER = 8
"""AdamW's two moments of one weight, in float32."""
MUON_BYTES_PER_PARAMETER = 2
"""Muon's momentum of one weight, in float16."""

GRAPH_GAP_SHARE = 0.3
"""A CUDA graph reserves this much more than its activations take, because it cannot merge freed blocks."""

CARD_SIZES_GB = (2, 4, 6, 8, 12, 16, 24, 32, 48, 80)
"""The usual sizes of graphics cards."""
CARD_RESERVED_BYTES = 500_000_000
"""The part of a card's memory that its driver takes."""
GPU_PLAN = DevicePlan(device="cuda", precision="fp16", micro_batch=1)
"""The plan that the estimates for a typical graphics card start from."""


class AllocatorPolicy(NamedTuple):
    """Which freed blocks the allocator keeps for the next step, and what that costs.

    Attributes:
        max_block_bytes: Larger blocks go back to the OS. Getting them again slows each step.
        gap_share: The gaps between the blocks that are kept, as a share of the tensors' peak size.
    """

    max_block_bytes: int
    gap_share: float


def choose_allocator_policy(num_parameters: int) -> AllocatorPolicy:
    """Favor speed for a small model, and memory for one with more than 67 million parameters, such as `sparse-1b`.

    Neither keeps the logits of a large vocabulary. Each gap that they leave would cost hundreds of megabytes.
    """
    if num_parameters > 1 << 26:
        return AllocatorPolicy(max_block_bytes=8 << 20, gap_share=0.1)
    return AllocatorPolicy(max_block_bytes=32 << 20, gap_share=0.5)


def tune_allocator(num_parameters: int) -> None:
    """Make this process's allocator follow `choose_allocator_policy`."""
    keep_freed_memory(choose_allocator_policy(num_parameters).max_block_bytes)


def make_smallest_plan(family: Family, plan: DevicePlan = GPU_PLAN) -> DevicePlan:
    """Return the plan on the same device that needs the least memory."""
    return replace(plan, micro_batch=1, checkpointing=True, replayed=False, adafactor=not has_own_optimizers(family))


def iter_candidates(family: Family, largest: DevicePlan) -> Iterator[DevicePlan]:
    """Yield plans from the fastest to the smallest."""
    plan: DevicePlan | None = largest
    while plan is not None:
        yield plan
        plan = plan.shrink(loops_over_time=family.loops_over_time)


def find_card_gb(device_bytes: int) -> int:
    """Return the size of the smallest usual graphics card on which a plan may take this much memory."""
    needed_gb = (device_bytes / USABLE_FRACTION + CARD_RESERVED_BYTES) / 1e9
    return next((size for size in CARD_SIZES_GB if size >= needed_gb), math.ceil(needed_gb))


def estimate_gpu_host_bytes(family: Family, train_config: TrainConfig, plan: DevicePlan, *, has_mirror: bool) -> int:
    """Estimate the peak main memory of a worker that trains on a GPU, without `PROCESS_BYTES`."""
    moment_bytes = estimate_moment_bytes(family, train_config, adafactor=plan.adafactor)
    copied_bytes = moment_bytes if has_mirror and plan.allows_mirror else None
    running_bytes = estimate_host_bytes(family.num_parameters, gpu_moment_bytes=copied_bytes)
    # During a pause, everything that lasts between two steps is parked in main memory.
    running_bytes += WEIGHT_BYTES * family.num_parameters + moment_bytes
    running_bytes += family.hooks.estimate_carried_bytes(train_config)
    # A worker builds the module in main memory before it moves it. Meanwhile, it has a copy of one tensor: that of the
    # reference weights, or an output layer that is not yet tied to the embedding.
    largest = max(tensor.num_coordinates for tensor in family.tensors)
    starting_bytes = WEIGHT_BYTES * (family.num_parameters + largest)
    return max(running_bytes, estimate_host_bytes(family.num_parameters) + starting_bytes)


def estimate_cpu_worker_bytes(family: Family, train_config: TrainConfig) -> int:
    """Estimate all the memory of a worker that trains on a CPU, one sequence at a time."""
    training_bytes = estimate_training_bytes(family, train_config, DevicePlan(micro_batch=1))
    return PROCESS_BYTES + estimate_host_bytes(family.num_parameters) + training_bytes


def estimate_training_bytes(family: Family, train_config: TrainConfig, plan: DevicePlan) -> int:
    """Estimate the memory that a step takes from its device. On a CPU and in a graph, that includes the gaps."""
    device_bytes = estimate_device_bytes(family, train_config, plan)
    if plan.replayed:
        return device_bytes + round(GRAPH_GAP_SHARE * family.estimate_pass_bytes(train_config, plan))
    if plan.device != "cpu":
        return device_bytes
    return round((1 + choose_allocator_policy(family.num_parameters).gap_share) * device_bytes)


def estimate_device_bytes(family: Family, train_config: TrainConfig, plan: DevicePlan) -> int:
    """Estimate the peak memory of weights, gradients, moments, carried states and activations during a step."""
    num_bytes = DEVICE_BYTES_PER_PARAMETER * family.num_parameters
    num_bytes += estimate_moment_bytes(family, train_config, adafactor=plan.adafactor)
    num_bytes += family.hooks.estimate_carried_bytes(train_config)
    pass_bytes = family.estimate_pass_bytes(train_config, plan)
    muon_bytes = estimate_muon_temporary_bytes(family, train_config, plan)  # Adafactor needs less than any pass.
    # An eager pass frees its memory before the optimizer steps, but a graph does not.
    return num_bytes + (pass_bytes + muon_bytes if plan.replayed else max(pass_bytes, muon_bytes))


def estimate_screening_bytes(family: Family, train_config: TrainConfig, plan: DevicePlan) -> int:
    """Estimate the peak memory on the device for one gradient, without an optimizer."""
    return DEVICE_BYTES_PER_PARAMETER * family.num_parameters + family.estimate_pass_bytes(train_config, plan)


def estimate_scoring_bytes(family: Family, train_config: TrainConfig) -> int:
    """Estimate the main memory of the copy of the model with which a sealer scores the validation set."""
    return WEIGHT_BYTES * family.num_parameters + LOSS_BYTES_PER_LOGIT * train_config.seq_len * family.vocab_size


def estimate_state_bytes(family: Family, train_config: TrainConfig, *, adafactor: bool = False) -> int:
    """Estimate the size of the trainer's saved state: the unpublished changes and the optimizer's moments."""
    return WEIGHT_BYTES * family.num_parameters + estimate_moment_bytes(family, train_config, adafactor=adafactor)


def estimate_moment_bytes(family: Family, train_config: TrainConfig, *, adafactor: bool = False) -> int:
    """Return the size of the optimizer's moments, on the device or in a saved state."""
    count_default_bytes = _count_adafactor_bytes if adafactor else _count_adamw_bytes
    num_bytes = sum(count_default_bytes(tensor.shape) for tensor in family.tensors)
    for shape in _list_muon_shapes(family, train_config):
        num_bytes += MUON_BYTES_PER_PARAMETER * math.prod(shape) - count_default_bytes(shape)
        num_bytes += 4 * math.prod(shape[:-2])  # the norm of each matrix
    return num_bytes


def _count_adamw_bytes(shape: tuple[int, ...]) -> int:
    return ADAMW_BYTES_PER_PARAMETER * math.prod(shape)


def _count_adafactor_bytes(shape: tuple[int, ...]) -> int:
    if len(shape) < 2:
        return 4 * math.prod(shape)
    return 4 * math.prod(shape[:-2]) * sum(shape[-2:])  # a value for each row and each column


def estimate_muon_temporary_bytes(family: Family, train_config: TrainConfig, plan: DevicePlan) -> int:
    """Return a bound on the temporary memory of the optimizer's step. Muon works on one stack at a time."""
    sizes = []
    for shape, count in Counter(_list_muon_shapes(family, train_config)).items():
        num_matrices = min(count, count_stacked(shape, on_cpu=plan.device == "cpu")) * math.prod(shape[:-2])
        short_side, long_side = sorted(shape[-2:])
        # The gradient, the momentum and its 16-bit copy, and then three copies of the Gram matrix, or five in float32.
        row_bytes = 10 * long_side + 6 * short_side if plan.has_half_products else 12 * long_side + 20 * short_side
        sizes.append(num_matrices * short_side * row_bytes)
    return max(sizes, default=0)


def _list_muon_shapes(family: Family, train_config: TrainConfig) -> list[tuple[int, ...]]:
    if train_config.optimizer != "muon":
        return []
    return [tensor.shape for tensor in family.tensors if family.get_param_group(tensor, train_config).allows_muon]
