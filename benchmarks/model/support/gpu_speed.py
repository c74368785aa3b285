"""Estimate the time of a training step on a GPU from what the step does.

`gpu_counter.py` counts what its torch operators do, and `kernel_counts.py` what its Triton kernels do. The rates that
turn these counts into time are assumptions.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from spikemesh.lm.train.config import TrainConfig
from spikemesh.lm.train.device import DevicePlan, iter_candidates
from spikemesh.lm.train.memory import USABLE_FRACTION
from spikemesh.models.spiking.layers.fused.neurons import MAX_TAPS
from spikemesh.models.spiking.model.config import ModelConfig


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


class KernelCounts(NamedTuple):
    """The work of one launch of a Triton kernel. The counts are sums over all warps of all programs."""

    num_programs: int
    num_warps: int
    """The warps (of 32 threads) per program."""
    needed_bytes: float = 0
    """The bytes that the kernel loads and stores. `kernel_counts.py` says which repeated accesses count once."""
    sector_bytes: float = 0
    """The bytes of the 32-byte sectors that hold them, which is the kernel's memory traffic."""
    request_bytes: float = 0
    """The same without any cache, where each load or store instruction of each warp moves its own sectors."""
    instructions: float = 0
    barriers: float = 0
    shuffles: float = 0
    memory_waits: float = 0
    """How often a warp waits for its loads."""


@dataclass(frozen=True, kw_only=True)
class Multiprocessors:
    """How fast a GPU's streaming multiprocessors are assumed to run instructions.

    Attributes:
        count: Their number.
        cycles_per_s: Their clock.
        instructions_per_cycle: The instructions that one of them issues per cycle, each for a whole warp.
        max_warps: The warps that one of them holds at once. A kernel with many registers would get fewer.
        max_programs: The same for programs.
        instruction_cycles: The time from one instruction of a warp to its next, if that needs its result.
        load_cycles: The time that a warp waits for the memory.
    """

    count: int
    cycles_per_s: float
    instructions_per_cycle: float
    max_warps: int
    max_programs: int
    instruction_cycles: float
    load_cycles: float

    def estimate_issue_s(self, counts: KernelCounts) -> float:
        """Return the time that issuing the instructions takes if all multiprocessors are always busy."""
        return counts.instructions / (self.count * self.instructions_per_cycle * self.cycles_per_s)

    def estimate_latency_s(self, counts: KernelCounts) -> float:
        """Return the time if no warp ever waits for another. It limits a kernel with few warps and long loops."""
        programs_at_once = self.count * min(self.max_programs, self.max_warps // counts.num_warps)
        num_waves = math.ceil(counts.num_programs / programs_at_once)
        total_cycles = counts.instructions * self.instruction_cycles + counts.memory_waits * self.load_cycles
        cycles_per_warp = total_cycles / (counts.num_programs * counts.num_warps)
        return num_waves * cycles_per_warp / self.cycles_per_s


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
        multiprocessors: What limits a Triton kernel besides the memory.
    """

    free_bytes: float
    bytes_per_s: float
    uncoalesced_slowdown: float
    half_flops_per_s: float
    float_flops_per_s: float
    launch_s: float
    multiprocessors: Multiprocessors

    def estimate_s(self, costs: Iterable[Cost]) -> float:
        """Add up the times of `costs`. Each is limited by its traffic, its arithmetic or its launches."""
        total_s = 0.0
        for cost in costs:
            num_bytes = cost.traffic_bytes + (self.uncoalesced_slowdown - 1) * cost.uncoalesced_bytes
            arithmetic_s = cost.half_flops / self.half_flops_per_s + cost.float_flops / self.float_flops_per_s
            total_s += max(num_bytes / self.bytes_per_s, arithmetic_s, cost.launches * self.launch_s)
        return total_s

    def list_kernel_limits(self, counts: KernelCounts) -> dict[str, float]:
        """Return the seconds that one launch of a Triton kernel needs at least, for each thing that can limit it."""
        return {
            "memory": counts.sector_bytes / self.bytes_per_s,
            "instructions": self.multiprocessors.estimate_issue_s(counts),
            "latency": self.multiprocessors.estimate_latency_s(counts),
            "launch": self.launch_s,
        }

    def estimate_kernel_s(self, counts: KernelCounts) -> float:
        """Return the time of one launch of a Triton kernel."""
        return max(self.list_kernel_limits(counts).values())


T4 = Gpu(
    free_bytes=15.5e9,
    bytes_per_s=220e9,
    uncoalesced_slowdown=3,
    half_flops_per_s=25e12,
    float_flops_per_s=4e12,
    launch_s=15e-6,
    multiprocessors=Multiprocessors(
        count=40,
        cycles_per_s=1e9,
        instructions_per_cycle=2,  # Each has 64 float32 units, which is two warps.
        max_warps=32,
        max_programs=16,
        instruction_cycles=4,
        load_cycles=500,
    ),
)
"""A T4 at its power limit, on a slow host. Its data sheet promises 300 GB/s, 65 and 8.1 TFLOP/s, and 1.59 GHz."""


def plan_for_t4(config: ModelConfig, train_config: TrainConfig, *, allow_fused: bool = True) -> DevicePlan:
    """Return what `plan_training` would choose on an idle T4, or the smallest plan if none fits."""
    fused = allow_fused and config.conv_size <= MAX_TAPS
    largest = DevicePlan(device="cuda", precision="fp16", micro_batch=train_config.batch_size, fused=fused)
    for plan in iter_candidates(largest):
        if plan.estimate_bytes(config, train_config) <= USABLE_FRACTION * T4.free_bytes:
            break
    return plan
