"""Run and measure spikemesh. Its cache of known files is cleared before each run, unless `keep_cache` is set."""

from __future__ import annotations

import shutil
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
    keep_cache: bool = False,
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
    ]
    return measure(command, limit_s=limit_s, environment=_prepare_cache(out, keep_cache))


def verify(inputs: Sequence[Path], out: Path, *, limit_s: float = 600) -> Run:
    """Measure `spikemesh verify`, which repeats the merge and compares it bit for bit with `out`."""
    return measure([*SPIKEMESH, "verify", out, *inputs], limit_s=limit_s, environment=_prepare_cache(out))


def merge_in_process(inputs: Sequence[Path], out: Path, warm_up: Sequence[Path]) -> Run:
    """Run a script that times `spikemesh.merge` without imports, and prints the result."""
    return measure([*TIMING_SCRIPT, out, *warm_up, *inputs], environment=_prepare_cache(out))


def _prepare_cache(out: Path, keep_cache: bool = False) -> dict[str, str]:
    """Return the environment variables that put the cache next to `out`."""
    cache = out.with_name("cache")
    if not keep_cache:
        shutil.rmtree(cache, ignore_errors=True)
    return {"SPIKEMESH_CACHE": str(cache)}
