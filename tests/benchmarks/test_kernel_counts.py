"""The counts of compiled kernels against examples that can be counted by hand, and the time that follows from them."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
import torch

from benchmarks.common.report import Report
from benchmarks.model.gpu_step import report_kernels
from benchmarks.model.support import kernel_counts
from benchmarks.model.support.gpu_speed import T4, Cost, KernelCounts, Multiprocessors
from benchmarks.model.support.kernel_counts import (
    Estimate,
    KernelObserver,
    count_launch,
    count_programs,
    estimate_step,
    sample_programs,
)
from benchmarks.model.support.kernel_launches import Launch, replace_kernels
from spikemesh.models.spiking.layers.fused.neurons import Neurons, fused_lif, read_currents
from tests.support.ptx import Access, Instruction

THREADS = np.arange(64)
"""One program of two warps."""


def run_instruction(observer: KernelObserver, mnemonic: str, num_threads: int = 64, index: int = 1) -> None:
    """Report an instruction in the first threads. If it is a branch, its target is the instruction 0."""
    observer.on_instruction(Instruction(index, mnemonic, [0], None, mnemonic, "test"), num_threads > THREADS)


def count_bytes(observer: KernelObserver) -> tuple[float, float, float]:
    counts = observer.finish()
    return counts.needed_bytes, counts.sector_bytes, counts.request_bytes


@pytest.mark.parametrize(
    ("kind", "offsets", "expected"),
    [
        (Access.LOAD, 4 * THREADS, (256, 256, 256)),
        (Access.LOAD, 4 * THREADS + 16, (256, 288, 320)),
        (Access.LOAD, 0 * THREADS, (4, 32, 64)),
        (Access.STORE, 64 * THREADS, (256, 2048, 2048)),
        (Access.ATOMIC, 4 * THREADS, (512, 512, 512)),
    ],
    ids=["contiguous", "shifted", "broadcast", "scattered", "atomic"],
)
def test_access_touches_the_sectors_of_a_count_by_hand(
    kind: Access, offsets: np.ndarray, expected: tuple[int, int, int]
) -> None:
    observer = KernelObserver(np.ones(1), num_warps=2)
    observer.on_global_access("x", kind, THREADS, offsets, 4)
    assert count_bytes(observer) == expected


@pytest.mark.parametrize(
    ("next_index", "argument", "kind", "sector_bytes", "num_waits"),
    [
        (2, "x", Access.LOAD, 512, 2),
        (0, "x", Access.LOAD, 1024, 4),
        (2, "y", Access.LOAD, 1024, 2),
        (2, "x", Access.STORE, 1024, 2),
    ],
)
def test_only_like_accesses_in_one_iteration_share_a_sector(
    next_index: int, argument: str, kind: Access, sector_bytes: int, num_waits: int
) -> None:
    """The first access takes the even floats, and the second the odd ones. The branch between may jump back."""
    observer = KernelObserver(np.ones(1), num_warps=2)
    observer.on_global_access("x", Access.LOAD, THREADS, 8 * THREADS, 4)
    run_instruction(observer, "bra")
    run_instruction(observer, "add.f32", index=next_index)
    observer.on_global_access(argument, kind, THREADS, 8 * THREADS + 4, 4)
    assert count_bytes(observer) == (512, sector_bytes, 1024)
    assert observer.finish().memory_waits == num_waits


def test_programs_share_no_sectors_and_count_with_their_weights() -> None:
    observer = KernelObserver(np.array([10.0, 1.0]), num_warps=1)
    observer.on_global_access("x", Access.LOAD, THREADS, 0 * THREADS, 4)
    run_instruction(observer, "bar.sync")
    run_instruction(observer, "shfl.sync.bfly.b32", num_threads=32)
    run_instruction(observer, "add.f32", num_threads=33)
    expected = KernelCounts(11, 1, 44, 352, 352, instructions=32, barriers=11, shuffles=10, memory_waits=11)
    assert observer.finish() == expected


@pytest.mark.parametrize("grid", [(1,), (3,), (1000,), (2, 9), (7, 5, 4)])
def test_sampled_programs_stand_for_the_whole_grid(grid: tuple[int, ...]) -> None:
    weights = sample_programs(grid)
    assert sum(weights.values()) == math.prod(grid)
    assert weights[tuple(size - 1 for size in grid)] == 1


def record_launches(function: Callable[[], object]) -> list[Launch]:
    keys: list[str | Launch] = []
    with replace_kernels(lambda key, _: keys.append(key)):
        function()
    return [key for key in keys if isinstance(key, Launch)]


@pytest.mark.long
def test_sampled_counts_of_real_kernels_equal_a_whole_execution() -> None:
    """The neurons do not fill the last program, neither of their own kernel nor of the norm's."""
    x = torch.empty(300, 32, 16, dtype=torch.float16, device="meta")
    beta = torch.empty(len(x), device="meta")
    neurons = Neurons(
        beta=beta, threshold=beta, destination=beta.long(), surrogate_slope=2, max_event=1, normalize=True
    )
    v = beta.repeat(16, 1)
    launches = record_launches(lambda: read_currents(x, neurons, v, is_gated=False, events=torch.empty_like(x)))
    assert any(len(sample_programs(launch.grid)) < math.prod(launch.grid) for launch in launches)
    for launch in launches:
        every_program = dict.fromkeys(itertools.product(*map(range, launch.grid)), 1.0)
        assert [*count_launch(launch)] == pytest.approx([*count_programs(launch, every_program)], rel=0.01), launch.name

    # The norm reads `x`. The neurons read it again, and write their events and what the backward pass needs.
    assert 4 * x.nbytes < sum(count_launch(launch).needed_bytes for launch in launches) < 5 * x.nbytes


@pytest.mark.long
def test_time_major_neurons_of_the_plain_modules_waste_no_sectors() -> None:
    """They do not shuffle their events. A made-up permutation would scatter each event into a sector of its own."""
    x = torch.empty(8, 2, 256, dtype=torch.float16, device="meta")
    v = torch.empty(x.shape[1:], device="meta")
    (launch,) = record_launches(lambda: fused_lif(x, v, v[0], v[0], 2.0, 1))
    counts = count_launch(launch)
    assert counts.sector_bytes == pytest.approx(counts.needed_bytes, rel=0.01)


@pytest.mark.long
@pytest.mark.parametrize("kernels", ["neurons", "fast_weights"])
def test_recurrent_kernels_meet_their_targets_at_the_small_micro_batch_of_10b(kernels: str) -> None:
    report = Report(__file__, arguments=[], silent=True)
    report_kernels(report, "10b", kernels)
    assert report.lines and report.finish() == 0


@pytest.mark.parametrize(
    ("counts", "time_s"),
    [
        (KernelCounts(1, 1), 5),
        (KernelCounts(1, 1, needed_bytes=100, sector_bytes=200, request_bytes=400), 20),
        (KernelCounts(2, 8, instructions=160), 80),
        (KernelCounts(1, 1, instructions=10, memory_waits=2), 240),
        (KernelCounts(7, 1, memory_waits=7), 200),
        (KernelCounts(9, 4, memory_waits=36), 300),
    ],
    ids=["launch", "memory", "instructions", "latency", "waves of small programs", "waves of large programs"],
)
def test_a_kernel_takes_the_time_of_its_slowest_limit(counts: KernelCounts, time_s: float) -> None:
    multiprocessors = Multiprocessors(
        count=2,
        cycles_per_s=1,
        instructions_per_cycle=1,
        max_warps=8,
        max_programs=3,
        instruction_cycles=4,
        load_cycles=100,
    )
    gpu = replace(T4, bytes_per_s=10, launch_s=5, multiprocessors=multiprocessors)
    assert gpu.estimate_kernel_s(counts) == time_s


def test_a_step_adds_up_the_launches_of_each_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    one_second = T4.bytes_per_s
    monkeypatch.setattr(
        kernel_counts, "count_launch", lambda x: KernelCounts(1, 1, sector_bytes=x.grid[0] * one_second)
    )
    costs: dict[str | Launch, Cost] = {
        Launch("norm.backward", (1,), (), 1): Cost(launches=2),
        Launch("norm.backward", (10,), (), 1): Cost(launches=3),
        "add": Cost(launches=1, traffic_bytes=int(one_second)),
    }
    assert estimate_step(costs) == {
        "norm.backward": Estimate(5, 32 * one_second, 32),
        "add": Estimate(1, one_second, 1),
    }
