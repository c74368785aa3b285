"""Measure the size and quantization error of a compressed update.

The size is that of a delta over 2^20 parameters plus its signed record, in bytes per parameter. Values are
Laplace-distributed, so the selected positions are uniformly random, which is the worst case for gap coding.

The error of the 4-bit values is |values - decoded| / |values|. Codec times are reported briefly here, and in detail by
the `accumulate` benchmark.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable

import numpy as np
import numpy.typing as npt

from benchmarks.common.report import Report
from spikemesh.swarm.codec import DENSE, TOP_K, Codebook, QuantizedDelta, encode_delta, quantize
from testbed.deltas import decode_delta, select_top_k, to_fixed_point
from testbed.simulator.fixtures import make_update

NUM_COORDINATES = 1 << 20
FIXED_POINT_EXPONENT = -26
REPEATS = 9

UNIFORM = Codebook("uniform", tuple(range(-120, 120, 15)))
"""A baseline codebook of evenly spaced 4-bit levels, with the same scales as ours."""

Floats = npt.NDArray[np.float32]


def compress(values: Floats, density: float, codebook: Codebook) -> QuantizedDelta:
    indices = select_top_k(values, density)
    return QuantizedDelta.from_values(values[indices], indices, len(values), codebook, FIXED_POINT_EXPONENT)


def compute_record_bytes(delta: bytes) -> int:
    """Return the size of a member's signed record for `delta`, after 100 rounds of four volunteers."""
    details = {"clock": 401, "num_tokens": 40_960, "time_s": 1 << 31, "name": "alices-laptop", "loss_change": -0.01}
    return len(make_update(1, 101, delta=delta, **details)[0].wire)


def compute_relative_error(values: Floats, density: float, codebook: Codebook) -> float:
    delta = compress(values, density, codebook)
    selected = values[delta.indices]
    return float(np.linalg.norm(delta.dequantize(FIXED_POINT_EXPONENT) - selected) / np.linalg.norm(selected))


def time_call(function: Callable[[], object]) -> float:
    """Return the median wall time of several calls."""
    times = []
    for _ in range(REPEATS):
        start = time.perf_counter()
        function()
        times.append(time.perf_counter() - start)
    return statistics.median(times)


def measure(report: Report) -> None:
    rng = np.random.default_rng(1)
    laplace = (rng.laplace(size=NUM_COORDINATES) * 1e-3).astype(np.float32)
    gaussian = (rng.standard_normal(NUM_COORDINATES) * 1e-3).astype(np.float32)
    for name, density, target in (("top25", 0.25, 0.24), ("top1_64", 1 / 64, 0.024)):
        delta = encode_delta(compress(laplace, density, TOP_K))
        size = (len(delta) + compute_record_bytes(delta)) / NUM_COORDINATES
        report.at_most(f"wire.{name}", size, "bytes per parameter", target=target, note="fp32: 4")
        report.record(f"wire.{name}_times_smaller", 4 / size, "ratio", note="fp32: 1")
    _measure_errors(report, {"gaussian": gaussian, "laplace": laplace})
    _measure_time(report, laplace)


def _measure_errors(report: Report, samples: dict[str, Floats]) -> None:
    for kind, values in samples.items():
        for name, density in (("top25", 0.25), ("top1_64", 1 / 64)):
            error = compute_relative_error(values, density, TOP_K)
            note = f"the dense codebook: {compute_relative_error(values, density, DENSE):.3f}"
            if (kind, name) == ("laplace", "top25"):
                report.record(f"error.{kind}_{name}", error, "relative error", note=note)
            else:
                report.at_most(f"error.{kind}_{name}", error, "relative error", target=0.05, note=note)
        error = compute_relative_error(values, 1.0, DENSE)
        note = f"uniform levels: {compute_relative_error(values, 1.0, UNIFORM):.3f}"
        report.at_most(f"error.{kind}_dense", error, "relative error", target=0.1, note=note)


def _measure_time(report: Report, values: Floats) -> None:
    delta = compress(values, 0.25, TOP_K)
    data = encode_delta(delta)
    copy_s = time_call(values.copy)
    for name, function in (
        ("select_top_k", lambda: select_top_k(values, 0.25)),
        ("quantize", lambda: quantize(values[delta.indices], delta.num_sent, TOP_K, FIXED_POINT_EXPONENT)),
        ("encode", lambda: encode_delta(delta)),
        ("decode", lambda: decode_delta(data, num_coordinates=NUM_COORDINATES)),
        ("to_delta", lambda: to_fixed_point(delta)),
    ):
        duration_s = time_call(function)
        note = f"copying the float32 values: {copy_s * 1e3:.2g} ms"
        report.record(f"time.{name}_top25", duration_s * 1e3, "ms per 2^20 parameters", note=note)


def main() -> int:
    report = Report(__file__, __doc__)
    measure(report)
    return report.finish()
