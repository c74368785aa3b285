"""How much memory a volunteer needs, by the number of weights that are alive, and what writing its files adds.

For each size a process makes a run, a second one takes part in it by itself for two rounds of small steps, so that
activations are next to nothing, and a third writes the merged model and the state of training while it measures. Peaks
are those that Linux keeps of a process. The largest size takes twenty minutes and 10 GB.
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
"""Width and neurons of one block, by about how many weights are alive at the demo's density."""
BYTES_EACH, FIXED_BYTES, ADDED_BYTES = 60, 400e6, 100e6


def worked(part: str, folder: Path, *shape: int) -> dict[str, int]:
    command = [sys.executable, WORKER, part, folder, *map(str, shape)]
    result = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True)
    answer: dict[str, int] = json.loads(result.stdout.splitlines()[-1])
    return answer


def measure(report: Report, size: str) -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        alive = worked("create", folder, *SHAPES[size])["num_coordinates"]
        peak = worked("train", folder)["peak_bytes"]
        added = worked("write", folder)
    report.record(f"{size}.alive", alive, "weights", note=f"width and neurons: {SHAPES[size]}")
    target = BYTES_EACH * alive + FIXED_BYTES
    report.at_most(f"{size}.peak", peak / 1e6, "MB", target=target / 1e6, note="60 bytes a weight and 400 MB")
    report.record(f"{size}.each", (peak - FIXED_BYTES) / alive, "bytes a weight", note="what is beyond 400 MB")
    for what in ("model", "state"):
        report.at_most(f"{size}.{what}", added[what] / 1e6, "MB", target=ADDED_BYTES / 1e6, note=f"writing the {what}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sizes", nargs="+", choices=list(SHAPES), default=list(SHAPES))
    report = Report(__file__, parser=parser)
    for size in report.arguments.sizes:
        measure(report, size)
    return report.finish()
