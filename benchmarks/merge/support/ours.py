"""Run and measure spikemesh."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.merge.support.meter import Run, measure

SPIKEMESH: list[str | Path] = [sys.executable, "-m", "spikemesh"]


def merge(inputs: Sequence[Path], out: Path, *, limit_s: float = 600) -> Run:
    """Measure `spikemesh merge` as a whole process."""
    return measure([*SPIKEMESH, "merge", *inputs, "-o", out, "--method", "active-mean", "--json"], limit_s=limit_s)


def verify(inputs: Sequence[Path], out: Path, *, limit_s: float = 600) -> Run:
    """Measure `spikemesh verify`, which repeats the merge and compares it bit for bit with `out`."""
    return measure([*SPIKEMESH, "verify", out, *inputs], limit_s=limit_s)
