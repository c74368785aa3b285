"""Repeated power failures lose no record or manifest, and reuse no sequence number. See `power.py`."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from testbed.hang import HANG_S
from testbed.machine import faults_library
from tests.swarm.store.conftest import folder  # noqa: F401  A RAM disk is enough, because the trace shows what was synced.
from tests.thorough import IS_THOROUGH

pytestmark = pytest.mark.long

ROOT = Path(__file__).parent.parent.parent
SEEDS = range(1, 11 if IS_THOROUGH else 4)


@pytest.mark.parametrize(("seed", "num_cuts"), [(0, 8), *((seed, 20) for seed in SEEDS)])
def test_power_cuts_lose_no_record_and_reuse_no_sequence_number(
    tmp_path: Path,
    folder: Path,  # noqa: F811
    seed: int,
    num_cuts: int,
) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tests.chaos.power", str(seed), str(num_cuts), folder],
        cwd=ROOT,
        env=os.environ | {"LD_PRELOAD": str(faults_library(tmp_path)), "OPENBLAS_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=HANG_S,
    )
    assert done.returncode == 0, done.stderr
    num_updates, num_manifests = map(int, done.stdout.split())
    assert num_updates > num_cuts and num_manifests > num_cuts / 2
