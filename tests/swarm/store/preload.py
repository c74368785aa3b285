"""Run a script of the tests with `faults.c` preloaded."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from testbed.hang import HANG_S

ROOT = Path(__file__).parents[3]


def run_with_faults(library: Path, module: str, *arguments: object) -> bytes:
    """Run `python -m module`, check that it succeeds, and return its output. `library` is from `faults_library`."""
    done = subprocess.run(
        [sys.executable, "-m", module, *map(str, arguments)],
        cwd=ROOT,
        env=os.environ | {"LD_PRELOAD": str(library), "OPENBLAS_NUM_THREADS": "1"},
        capture_output=True,
        timeout=HANG_S,
    )
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout
