"""Time checkpoint merges against disk speed, crdt-merge and mergekit.

All parts run by default:

    shape       two checkpoints of 12.2 GiB, against cat and cp (needs 40 GB of disk)
    side        whole processes on 400 MB and 3 GB pairs, side by side with crdt-merge 0.11.0 and mergekit 0.1.5

The other tools are installed under --work-dir on first use. The benchmark reads /proc, so it needs Linux, and the
machine should be idle.
"""

from __future__ import annotations

import argparse
import signal
import sys
from pathlib import Path

from benchmarks import ROOT
from benchmarks.common.report import run_parts
from benchmarks.merge.parts.full_size import measure_full_size
from benchmarks.merge.parts.side_by_side import measure_side_by_side

PARTS = {
    "shape": measure_full_size,
    "side": measure_side_by_side,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="timed repetitions (default: 5)")
    parser.add_argument(
        "--work-dir", type=Path, default=ROOT / "build" / "merging", help="scratch folder (default: build/merging)"
    )
    # Turn SIGTERM into SystemExit, so that the running subprocess is killed too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    return run_parts(__file__, parser, PARTS)
