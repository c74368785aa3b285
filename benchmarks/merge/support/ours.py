"""Run and measure spikemesh."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.merge.support.meter import Run, measure

SPIKEMESH: list[str | Path] = [sys.executable, "-m", "spikemesh"]
TIMING_SCRIPT: list[str | Path] = [sys.executable, Path(__file__).parents[1] / "scripts" / "time_spikemesh.py"]


def merge(
    inputs: Sequence[Path],
    out: Path,
    *,
    method: str = "active-mean",
    weights: Sequence[str] = (),
    sources: Sequence[Path] = (),
    limit_s: float = 600,
) -> Run:
    """Measure `spikemesh merge` as a whole process."""
    command = [
        *SPIKEMESH,
        "merge",
        *inputs,
        "-o",
        out,
        "--method",
        method,
        "--json",
        *(f"--weight={w}" for w in weights),
        *(f"--source={path}" for path in sources),
    ]
    return measure(command, limit_s=limit_s)


def verify(inputs: Sequence[Path], out: Path, *, limit_s: float = 600) -> Run:
    """Measure `spikemesh verify`, which repeats the merge and compares it bit for bit with `out`."""
    return measure([*SPIKEMESH, "verify", out, *inputs], limit_s=limit_s)


def merge_in_process(inputs: Sequence[Path], out: Path, warm_up: Sequence[Path]) -> Run:
    """Run a script that times `spikemesh.merge` without imports, and prints the result."""
    return measure([*TIMING_SCRIPT, out, *warm_up, *inputs])
