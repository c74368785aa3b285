"""Time decoding a delta and adding it to the accumulator, relative to a memory copy.

`accumulate.*` validates and decodes a delta and adds it to the accumulator, on one core. An accumulator is immutable,
so every chunk that the delta touches is read and written in full. The baseline is `np.copyto` over the same number of
bytes. `*_changed_only` counts only the sums that change, which is all that an in-place update would touch.

`accumulate.top25_of_2_24` uses a delta that is too large for any cache. Its speed can depend on the C library: if it
returns freed memory to the system, every new accumulator is zeroed page by page. The `_no_trim` variant prevents that
with MALLOC_TRIM_THRESHOLD_ and MALLOC_MMAP_THRESHOLD_.

`encode.*` times the sender's side, from float32 values to bytes. `*_speedup` compares with the NumPy reference
implementations in `testbed/reference_kernels`.

Values are Laplace-distributed, so the selected positions are uniformly random. Paired timings alternate in one process
and use CPU time. The benchmark runs once per instruction set, with NumPy limited to the same set. The C library always
copies memory with the fastest instructions available.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable

import numpy as np
import numpy.typing as npt

from benchmarks import ROOT
from benchmarks.common.instruction_sets import run_per_instruction_set, target_if_simd
from benchmarks.common.report import Report, Spread
from spikemesh.kernels import instruction_set
from spikemesh.swarm.codec import DENSE, TOP_K, Codebook, QuantizedDelta, encode_delta, open_delta, quantize, read_delta
from spikemesh.swarm.crdt import Accumulator
from spikemesh.utils.coordinates import CHUNK_COORDINATES
from testbed.deltas import select_top_k
from testbed.reference_kernels import use_reference_kernels

NUM_COORDINATES = 1 << 20
LARGE_NUM_COORDINATES = 1 << 24
FIXED_POINT_EXPONENT = -26
WEIGHT = 1024
REPEATS = 51
TARGET = 0.25

Floats = npt.NDArray[np.float32]
Work = Callable[[], object]


def with_reference_kernels(work: Work) -> Work:
    def run() -> object:
        with use_reference_kernels():
            return work()

    return run


def time_calls(*functions: Work, repeats: int = REPEATS) -> list[list[float]]:
    """Time the functions in alternation, after two warm-up rounds. Return the CPU seconds of each call, by function."""
    times: list[list[float]] = [[] for _ in functions]
    for round_number in range(repeats + 2):
        for work, samples in zip(functions, times, strict=True):
            start = time.process_time()
            work()
            if round_number >= 2:
                samples.append(time.process_time() - start)
    return times


def time_medians(*functions: Work, repeats: int = REPEATS) -> list[float]:
    return [statistics.median(samples) for samples in time_calls(*functions, repeats=repeats)]


def encode(values: Floats, density: float, codebook: Codebook) -> bytes:
    indices = select_top_k(values, density)
    return encode_delta(
        QuantizedDelta.from_values(values[indices], indices, len(values), codebook, FIXED_POINT_EXPONENT)
    )


class AccumulateStep:
    """Adds the same encoded delta to an accumulator on every call."""

    def __init__(self, data: bytes, num_coordinates: int) -> None:
        self.data = data
        self.accumulator = Accumulator.zero(num_coordinates)
        delta = read_delta(data, num_coordinates=num_coordinates)
        chunks = [self.accumulator.chunks[number] for number in delta.touched_chunks()]
        self.touched_bytes = len(data) + 16 * sum(len(chunk.values) for chunk in chunks)
        self.changing_bytes = len(data) + 16 * int(delta.num_sent.sum())

    def read(self) -> object:
        return read_delta(self.data, num_coordinates=self.accumulator.num_coordinates)

    def __call__(self) -> None:
        delta = open_delta(self.data, num_coordinates=self.accumulator.num_coordinates)  # Adding validates it.
        self.accumulator = self.accumulator.accumulate([(delta, WEIGHT)])


def make_copy(num_bytes: int) -> Work:
    """Return a function that copies memory, reading and writing `num_bytes` in total."""
    source = np.ones(num_bytes // 2, np.uint8)
    target = np.zeros(num_bytes // 2, np.uint8)
    return lambda: np.copyto(target, source)


def measure_accumulate(report: Report, name: str, data: bytes) -> None:
    step = AccumulateStep(data, NUM_COORDINATES)
    copy_times, step_times, read_times = time_calls(make_copy(step.touched_bytes), step, step.read)
    copy_s = statistics.median(copy_times)
    read_s = statistics.median(read_times)
    fraction = Spread.from_ratios(copy_times, step_times)
    note = f"np.copyto, {step.touched_bytes / 1e6:.3g} MB read and written in {copy_s * 1e3:.3g} ms"
    report.at_least(
        f"accumulate.{name}", fraction, "of memory copy speed", target=target_if_simd(report, TARGET), note=note
    )
    changed_only = fraction.median * step.changing_bytes / step.touched_bytes
    note = f"np.copyto; {step.changing_bytes / 1e6:.3g} MB counted"
    report.record(f"accumulate.{name}_changed_only", changed_only, "of memory copy speed", note=note)
    ms = Spread.from_values([1000 * step_s for step_s in step_times])
    report.record(f"accumulate.{name}_time", ms, "ms", note=f"decoding only: {read_s * 1e3:.3g} ms")


def measure_speedup(report: Report, name: str, data: bytes) -> None:
    step = AccumulateStep(data, NUM_COORDINATES)
    step_times, reference_times = time_calls(step, with_reference_kernels(step), repeats=9)
    ratio = Spread.from_ratios(reference_times, step_times)
    reference_s = statistics.median(reference_times)
    report.record(f"accumulate.{name}_speedup", ratio, "times", note=f"NumPy reference: {reference_s * 1e3:.3g} ms")


def measure_encode(report: Report, name: str, values: Floats, density: float, codebook: Codebook) -> None:
    def work() -> bytes:
        return encode(values, density, codebook)

    native_s, reference_s = time_medians(work, with_reference_kernels(work), repeats=9)
    native_mb_s, reference_mb_s = (values.nbytes / seconds / 1e6 for seconds in (native_s, reference_s))
    report.record(
        f"encode.{name}", native_mb_s, "MB/s of float32 values", note=f"NumPy reference: {reference_mb_s:.3g} MB/s"
    )
    report.record(f"encode.{name}_speedup", native_mb_s / reference_mb_s, "times", note="NumPy reference: 1")
    _measure_steps(report, name, values, density, codebook)


def _measure_steps(report: Report, name: str, values: Floats, density: float, codebook: Codebook) -> None:
    indices = select_top_k(values, density)
    selected = values[indices]
    delta = QuantizedDelta.from_values(selected, indices, len(values), codebook, FIXED_POINT_EXPONENT)
    steps: dict[str, Work] = {
        "select": lambda: select_top_k(values, density),
        "quantize": lambda: quantize(selected, delta.num_sent, codebook, FIXED_POINT_EXPONENT),
        "to_bytes": lambda: encode_delta(delta),
    }
    for step, work in steps.items():
        native_s, reference_s = time_medians(work, with_reference_kernels(work), repeats=9)
        report.record(
            f"encode.{name}_{step}", native_s * 1e3, "ms", note=f"NumPy reference: {reference_s * 1e3:.3g} ms"
        )


def measure_large(report: Report) -> None:
    """Time the large delta in subprocesses, because the C library reads its settings at startup."""
    no_trim = {"MALLOC_TRIM_THRESHOLD_": str(1 << 40), "MALLOC_MMAP_THRESHOLD_": str(1 << 40)}
    command = [sys.executable, "-c", f"from {__name__} import print_large; print_large()"]
    for name, settings in (("", {}), ("_no_trim", no_trim)):
        process = subprocess.run(
            command, cwd=ROOT, env=os.environ | settings, capture_output=True, text=True, check=True
        )
        ratio, copy_s, step_s = map(float, process.stdout.split())
        note = f"np.copyto: {copy_s * 1e3:.3g} ms; accumulate: {step_s * 1e3:.3g} ms"
        report.record(f"accumulate.top25_of_2_24{name}", ratio, "of memory copy speed", note=note)


def print_large() -> None:
    values = (np.random.default_rng(1).laplace(size=LARGE_NUM_COORDINATES) * 1e-3).astype(np.float32)
    step = AccumulateStep(encode(values, 0.25, TOP_K), LARGE_NUM_COORDINATES)
    copy_s, step_s = time_medians(make_copy(step.touched_bytes), step, repeats=9)
    print(copy_s / step_s, copy_s, step_s)


def measure(report: Report) -> None:
    report.record("instruction_set", instruction_set, "", note=f"{CHUNK_COORDINATES} parameters per chunk")
    rng = np.random.default_rng(1)
    values = (rng.laplace(size=NUM_COORDINATES) * 1e-3).astype(np.float32)
    cases = (("top25", 0.25, TOP_K), ("top1_64", 1 / 64, TOP_K), ("dense", 1.0, DENSE))
    for name, density, codebook in cases:
        data = encode(values, density, codebook)
        measure_accumulate(report, name, data)
        measure_speedup(report, name, data)
    for name, density, codebook in cases:
        measure_encode(report, name, values, density, codebook)
    measure_large(report)


def main() -> int:
    return run_per_instruction_set(__file__, argparse.ArgumentParser(description=__doc__), measure)
