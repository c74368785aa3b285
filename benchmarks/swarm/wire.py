"""Measure the size and quantization error of a compressed update.

The size is that of a delta over 2^20 parameters plus its signed record, in bytes per parameter. Values are
Laplace-distributed, so the selected positions are uniformly random, which is the worst case for gap coding.

The error of the 4-bit values is |values - decoded| / |values|.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from benchmarks.common.report import Report
from spikemesh.swarm.codec import DENSE, TOP_K, Codebook, QuantizedDelta, encode_delta
from testbed.deltas import select_top_k
from testbed.simulator.fixtures import make_update

NUM_COORDINATES = 1 << 20
FIXED_POINT_EXPONENT = -26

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


def measure(report: Report) -> None:
    rng = np.random.default_rng(1)
    laplace = (rng.laplace(size=NUM_COORDINATES) * 1e-3).astype(np.float32)
    gaussian = (rng.standard_normal(NUM_COORDINATES) * 1e-3).astype(np.float32)
    for name, density in (("top25", 0.25), ("top1_64", 1 / 64)):
        delta = encode_delta(compress(laplace, density, TOP_K))
        size = (len(delta) + compute_record_bytes(delta)) / NUM_COORDINATES
        report.record(f"wire.{name}", size, "bytes per parameter", note="fp32: 4")
        report.record(f"wire.{name}_times_smaller", 4 / size, "ratio", note="fp32: 1")
    _measure_errors(report, {"gaussian": gaussian, "laplace": laplace})


def _measure_errors(report: Report, samples: dict[str, Floats]) -> None:
    for kind, values in samples.items():
        for name, density in (("top25", 0.25), ("top1_64", 1 / 64)):
            error = compute_relative_error(values, density, TOP_K)
            note = f"the dense codebook: {compute_relative_error(values, density, DENSE):.3f}"
            report.record(f"error.{kind}_{name}", error, "relative error", note=note)
        error = compute_relative_error(values, 1.0, DENSE)
        note = f"uniform levels: {compute_relative_error(values, 1.0, UNIFORM):.3f}"
        report.record(f"error.{kind}_dense", error, "relative error", note=note)


def main() -> int:
    report = Report(__file__, __doc__)
    measure(report)
    return report.finish()
