"""Measure a volunteer's peak memory by model size, and the extra memory for saving its files.

For each size, one process creates a run. A second trains alone for two rounds with tiny batches, so that activations
are negligible. A third saves the merged model and the training state. Peaks are read from Linux's per-process counters.
The largest size takes twenty minutes and 10 GB.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.common.report import Report

WORKER = Path(__file__).parent / "support" / "memory_worker.py"
SHAPES = {"1m": (1024, 4096), "10m": (2048, 32768), "75m": (8192, 64384)}
"""The `d_model` and `d_ff` of a `classic-nano` model for each approximate number of trainable parameters."""
BYTES_PER_PARAMETER, FIXED_BYTES, MAX_SAVE_BYTES = 60, 400e6, 100e6


def run_worker(part: str, folder: Path, *shape: int) -> dict[str, int]:
    command = [sys.executable, WORKER, part, folder, *map(str, shape)]
    result = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True)
    measurements: dict[str, int] = json.loads(result.stdout.splitlines()[-1])
    return measurements


def measure(report: Report, size: str) -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        num_parameters = run_worker("create", folder, *SHAPES[size])["num_coordinates"]
        peak = run_worker("train", folder)["peak_bytes"]
        added = run_worker("write", folder)
    report.record(
        f"{size}.parameters", num_parameters, "trainable parameters", note=f"d_model and d_ff: {SHAPES[size]}"
    )
    target = BYTES_PER_PARAMETER * num_parameters + FIXED_BYTES
    report.at_most(f"{size}.peak", peak / 1e6, "MB", target=target / 1e6, note="60 bytes per parameter plus 400 MB")
    report.record(
        f"{size}.per_parameter",
        (peak - FIXED_BYTES) / num_parameters,
        "bytes per parameter",
        note="excluding a fixed 400 MB",
    )
    for kind in ("model", "state"):
        report.at_most(
            f"{size}.{kind}", added[kind] / 1e6, "MB", target=MAX_SAVE_BYTES / 1e6, note=f"added by saving the {kind}"
        )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", nargs="+", choices=list(SHAPES), default=list(SHAPES))
    report = Report(__file__, parser=parser)
    for size in report.arguments.sizes:
        measure(report, size)
    return report.finish()
