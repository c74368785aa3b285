"""Measure the time and memory needed to initialize large models on one core.

The models are the two 140m presets and one with 1.1 billion weights (dense count). Each is initialized in its own
process, pinned to one core. The results are wall time, CPU time, peak memory, the fraction of time in each step, and
the hash of the initial weights.

The `tiny` preset is then initialized with every instruction set and with NumPy, on one and on two threads. All of these
must produce identical bytes.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.common.report import Report
from spikemesh.kernels import native

WORKER = Path(__file__).parent / "workers" / "initialize.py"
TARGETS = {"140m": (60.0, 600e6), "classic-140m": (60.0, 600e6), "1100m": (600.0, 4e9)}
"""The maximum seconds and peak bytes for each model size."""


def run_worker(size: str, *, threads: int = 1, kernels: str = "") -> dict[str, Any]:
    """Initialize a model in a worker process and return the worker's measurements."""
    with tempfile.TemporaryDirectory() as folder:
        result = subprocess.run(
            [sys.executable, WORKER, size, str(threads), folder],
            env=os.environ | {"SPIKEMESH_KERNELS": kernels},
            stdout=subprocess.PIPE,
            text=True,
            check=True,
        )
    measurements: dict[str, Any] = json.loads(result.stdout)
    return measurements


def report_size(report: Report, size: str) -> None:
    measurements, (seconds, peak) = run_worker(size), TARGETS[size]
    report.record(f"{size}.weights", measurements["num_weights"], "weights", note="dense weight count")
    report.record(f"{size}.synapses", measurements["num_synapses"], "weights", note="nonzero weights")
    report.at_most(f"{size}.seconds", measurements["seconds"], "s", target=seconds, note="wall time on one core")
    report.record(f"{size}.cpu", measurements["cpu_s"], "s", note="CPU time on one core")
    report.at_most(f"{size}.peak", measurements["peak_bytes"], "bytes", target=peak, note="the whole process")
    for step, fraction in measurements["fractions"].items():
        report.record(f"{size}.fraction.{step}", fraction, "of the wall time", note=f"{measurements['seconds']:.1f} s")
    report.record(f"{size}.hash", measurements["hash"], "BLAKE3", note=f"{measurements['num_bytes']} bytes")


def report_determinism(report: Report) -> None:
    sets = ("numpy", *(() if native is None else native.instruction_sets))
    hashes = {f"{name}, one thread": run_worker("tiny", kernels=name)["hash"] for name in sets}
    hashes |= {f"{name}, two threads": run_worker("tiny", kernels=name, threads=2)["hash"] for name in sets}
    note = "preset tiny: " + "; ".join(hashes)
    report.at_most("distinct_hashes", len(set(hashes.values())), "hashes", target=1, note=note)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=list(TARGETS), help="run only this size")
    report = Report(__file__, parser=parser)
    for size in TARGETS:
        if report.arguments.only in (None, size):
            report_size(report, size)
    report_determinism(report)
    return report.finish()
