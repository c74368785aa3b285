"""Estimate the time of a training step on a GPU from what the step does.

`gpu_counter.py` counts what a step does. The rates that turn these counts into time are assumptions.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from spikemesh.lm.layers.fused.neurons import MAX_TAPS
from spikemesh.lm.model.config import ModelConfig
from spikemesh.lm.train.config import TrainConfig
from spikemesh.lm.train.device import DevicePlan, iter_candidates
from spikemesh.lm.train.memory import USABLE_FRACTION


class Cost(NamedTuple):
    """The work that some operations give a GPU. `add_costs` adds them."""

    launches: float = 0
    """Kernel launches. An operator whose launches depend on its size counts a fractional upper bound."""
    traffic_bytes: int = 0
    """The bytes that are read from the GPU's memory or written to it, as if it had no caches."""
    uncoalesced_bytes: int = 0
    """The part of the traffic that belongs to transposing copies, and to gathers along the innermost axis."""
    half_flops: int = 0
    """The floating-point operations of matrix products in 16 bits. Other operators count only as traffic."""
    float_flops: int = 0
    """The same in float32."""
    synchronizations: int = 0
    """How often the host waits: to read a value, for a copy from the device, or for a blocking copy to it."""


def add_costs(costs: Iterable[Cost]) -> Cost:
    return Cost(*map(sum, zip(*costs, strict=True)))


@dataclass(frozen=True, kw_only=True)
class Gpu:
    """What a GPU and its host are assumed to achieve.

    Attributes:
        free_bytes: The free memory of an idle GPU.
        bytes_per_s: The bandwidth of that memory.
        uncoalesced_slowdown: How many times as long an uncoalesced byte takes.
        half_flops_per_s: The speed of matrix products in 16 bits.
        float_flops_per_s: The same in float32.
        launch_s: The time that the host needs for one launch.
    """

    free_bytes: float
    bytes_per_s: float
    uncoalesced_slowdown: float
    half_flops_per_s: float
    float_flops_per_s: float
    launch_s: float

    def estimate_s(self, costs: Iterable[Cost]) -> float:
        """Add up the times of `costs`. Each is limited by its traffic, its arithmetic or its launches."""
        total_s = 0.0
        for cost in costs:
            num_bytes = cost.traffic_bytes + (self.uncoalesced_slowdown - 1) * cost.uncoalesced_bytes
            arithmetic_s = cost.half_flops / self.half_flops_per_s + cost.float_flops / self.float_flops_per_s
            total_s += max(num_bytes / self.bytes_per_s, arithmetic_s, cost.launches * self.launch_s)
        return total_s


T4 = Gpu(
    free_bytes=15.5e9,
    bytes_per_s=220e9,
    uncoalesced_slowdown=3,
    half_flops_per_s=25e12,
    float_flops_per_s=4e12,
    launch_s=15e-6,
)
"""A T4 at its power limit, on a slow host. Its data sheet promises 300 GB/s, and 65 and 8.1 TFLOP/s."""


def plan_for_t4(config: ModelConfig, train_config: TrainConfig, *, allow_fused: bool = True) -> DevicePlan:
    """Return what `plan_training` would choose on an idle T4, or the smallest plan if none fits."""
    fused = allow_fused and config.conv_size <= MAX_TAPS
    largest = DevicePlan(device="cuda", precision="fp16", micro_batch=train_config.batch_size, fused=fused)
    for plan in iter_candidates(largest):
        if plan.estimate_bytes(config, train_config) <= USABLE_FRACTION * T4.free_bytes:
            break
    return plan
