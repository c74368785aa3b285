"""Count what a T4 would do for a launch of a Triton kernel, by executing its compiled PTX in the tests' emulator.

A launch is compiled with its real constants and strides. A few of its programs run through a few of their tokens, and
the counts are scaled up. They rest on two assumptions:

- A GPU reads and writes memory in sectors of 32 bytes. Its L1 cache is assumed to merge the accesses that one program
  makes to a sector within one iteration of its loop, and no cache is assumed to help beyond that. The *needed* bytes
  are the distinct bytes among the same accesses. Loads and stores count apart, and an atomic addition is both.
- Each PTX instruction counts once for each warp that runs it. A GPU really runs SASS, for which NVIDIA's assembler
  removes many moves and expands some other instructions.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from benchmarks.model.support.gpu_speed import T4, Cost, KernelCounts
from benchmarks.model.support.kernel_launches import Launch, TensorLayout
from tests.support.ptx import Access, Instruction, compile_kernel, execute

T4_CAPABILITY = 75
SECTOR_BYTES = 32
WARP_SIZE = 32
SAMPLED_STEPS = 8
"""A loop over tokens is executed for this many and for twice as many. It must be a multiple of any unrolling."""
OFFSET_BITS = 40
"""An offset within a tensor has fewer bits than this, so that the higher bits of an int64 can say who accessed it."""


class Estimate(NamedTuple):
    """What all calls of one operator or kernel take in a step on a T4."""

    launches: float
    traffic_bytes: float
    time_s: float


def estimate_step(costs: Mapping[str | Launch, Cost]) -> dict[str, Estimate]:
    """Execute the launches among the `costs` of a step, and return an estimate for each operator and kernel."""
    estimates = {}
    for key, cost in costs.items():
        if isinstance(key, str):
            estimates[key] = Estimate(cost.launches, cost.traffic_bytes, T4.estimate_s([cost]))
            continue
        counts = count_launch(key)
        earlier = estimates.get(key.name, Estimate(0, 0, 0))
        estimates[key.name] = Estimate(
            earlier.launches + cost.launches,
            earlier.traffic_bytes + cost.launches * counts.sector_bytes,
            earlier.time_s + cost.launches * T4.estimate_kernel_s(counts),
        )
    return estimates


@cache
def count_launch(launch: Launch) -> KernelCounts:
    """Estimate the counts of a launch from a few of its programs and tokens.

    A kernel that loops over tokens is recognized by its argument `num_steps`.
    """
    weights = sample_programs(launch.grid)
    arguments: dict[str, Any] = dict(launch.arguments)
    num_steps = arguments.get("num_steps", 0)
    if num_steps <= 2 * SAMPLED_STEPS:
        return count_programs(launch, weights)

    def count_steps(num_steps: int) -> KernelCounts:
        shortened = {**arguments, "num_steps": num_steps}
        return count_programs(launch._replace(arguments=tuple(shortened.items())), weights)

    # Each further group of tokens adds as much work as the second one did.
    pairs: Iterator[tuple[Any, Any]] = zip(count_steps(SAMPLED_STEPS), count_steps(2 * SAMPLED_STEPS), strict=True)
    num_further_groups = math.ceil(num_steps / SAMPLED_STEPS) - 1
    return KernelCounts(*(one + num_further_groups * (two - one) for one, two in pairs))


def sample_programs(grid: tuple[int, ...]) -> dict[tuple[int, ...], float]:
    """Return a few programs of `grid`, each with the number of programs that it stands for."""
    axes = []
    for size in grid:
        # The last program of an axis may have less to do. Neighbors can differ in how their data align with sectors.
        if size <= 3:
            axes.append(dict.fromkeys(range(size), 1.0))
        else:
            middle = size // 2
            axes.append({middle - 1: (size - 1) / 2, middle: (size - 1) / 2, size - 1: 1.0})
    return {
        program: math.prod(axis[index] for axis, index in zip(axes, program, strict=True))
        for program in itertools.product(*axes)
    }


def count_programs(launch: Launch, weights: Mapping[tuple[int, ...], float]) -> KernelCounts:
    """Execute the programs that are the keys of `weights`, and return the weighted sum of their counts."""
    arguments: dict[str, Any] = dict(launch.arguments)
    for name, value in launch.arguments:
        if isinstance(value, TensorLayout):
            arguments[name] = _make_tensor(name, value, arguments)
    kernel = compile_kernel(launch.name, arguments, num_warps=launch.num_warps, capability=T4_CAPABILITY)
    observer = KernelObserver(np.array([*weights.values()]), launch.num_warps)
    execute(kernel, launch.grid, arguments, programs=[*weights], observer=observer)
    return observer.finish()


def _make_tensor(name: str, layout: TensorLayout, arguments: Mapping[str, Any]) -> Tensor:
    """Return a kernel's argument. It has values only if they decide which memory the kernel accesses."""
    generator = np.random.default_rng(0)
    if name == "destination" and arguments["neuron_stride"] == 1:  # The plain layers' neurons do not shuffle.
        values = np.arange(layout.shape[0])
    elif name == "destination":
        values = generator.permutation(layout.shape[0])
    elif name == "tokens":  # Their frequencies follow Zipf's law, as in a text.
        frequencies = 1 / np.arange(1, arguments["vocab_size"] + 1)
        values = generator.choice(len(frequencies), layout.shape, p=frequencies / frequencies.sum())
    elif name == "num_voters":  # This is the worst case, in which no document ends and so every recent token votes.
        values = np.full(layout.shape, arguments["num_ages"])
    else:  # The emulator reads a `meta` tensor as zeros, and allocates only the pages that the kernel touches.
        return torch.empty_strided(layout.shape, layout.strides, dtype=layout.dtype, device="meta")
    return torch.empty_strided(layout.shape, layout.strides, dtype=layout.dtype).copy_(torch.from_numpy(values))


class KernelObserver:
    """Counts the instructions and memory accesses that the emulator reports.

    Args:
        weights: How many programs each executed program stands for.
        num_warps: The warps per program.
    """

    def __init__(self, weights: NDArray[np.float64], num_warps: int) -> None:
        self._num_warps = num_warps
        self._program_weights = weights
        self._warp_weights = np.repeat(weights, num_warps)
        self._totals: dict[str, float] = defaultdict(float)
        # The bytes that the current iteration has accessed so far, by argument and kind of access.
        self._accessed: dict[tuple[str, Access], list[NDArray[np.int64]]] = defaultdict(list)
        self._is_loading = False
        self._previous_index = 0

    def on_instruction(self, instruction: Instruction, active: NDArray[np.bool_]) -> None:
        if instruction.index < self._previous_index:  # Only a branch that really jumps back ends an iteration.
            self._end_iteration()
        self._previous_index = instruction.index
        num_warps = self._warp_weights @ active.reshape(-1, WARP_SIZE).any(1)
        self._totals["instructions"] += num_warps
        if instruction.opcode in ("bar", "barrier"):
            self._totals["barriers"] += num_warps
        elif instruction.opcode == "shfl":
            self._totals["shuffles"] += num_warps

    def on_global_access(
        self, argument: str, kind: Access, threads: NDArray[np.int64], offsets: NDArray[np.int64], num_bytes: int
    ) -> None:
        warps = threads.astype(np.int64) // WARP_SIZE
        programs = warps // self._num_warps
        first_bytes = programs << OFFSET_BITS | offsets
        self._accessed[argument, kind].append((first_bytes[:, None] + np.arange(num_bytes)).ravel())

        # An access is aligned to its size, so it lies within one sector.
        requested = np.unique(warps << OFFSET_BITS | offsets // SECTOR_BYTES)
        num_sectors = self._warp_weights[requested >> OFFSET_BITS].sum()
        self._totals["request_bytes"] += _count_transfers(kind) * SECTOR_BYTES * num_sectors

        # A warp waits once for a run of loads. The assembler cannot move a load above a store, which may overlap it.
        if kind is Access.LOAD and not self._is_loading:
            self._totals["memory_waits"] += self._warp_weights.sum()
        self._is_loading = kind is Access.LOAD

    def finish(self) -> KernelCounts:
        """Return the counts of the whole launch."""
        self._end_iteration()
        totals = {name: float(total) for name, total in self._totals.items()}
        return KernelCounts(num_programs=round(self._program_weights.sum()), num_warps=self._num_warps, **totals)

    def _end_iteration(self) -> None:
        for (_, kind), accesses in self._accessed.items():
            needed = np.unique(np.concatenate(accesses))
            sectors = np.unique(needed // SECTOR_BYTES) * SECTOR_BYTES
            num_needed = self._program_weights[needed >> OFFSET_BITS].sum()
            num_sectors = self._program_weights[sectors >> OFFSET_BITS].sum()
            self._totals["needed_bytes"] += _count_transfers(kind) * num_needed
            self._totals["sector_bytes"] += _count_transfers(kind) * SECTOR_BYTES * num_sectors
        self._accessed.clear()
        self._is_loading = False


def _count_transfers(kind: Access) -> int:
    """Return how often a kind of access moves its bytes."""
    return 2 if kind is Access.ATOMIC else 1
