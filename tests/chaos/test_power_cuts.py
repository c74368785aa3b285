"""Repeated power failures lose no record or manifest, and reuse no sequence number. See `power.py`."""

from __future__ import annotations

from pathlib import Path

import pytest

from testbed.machine import faults_library
from tests.swarm.store.conftest import folder  # noqa: F401  A RAM disk is enough, because the trace shows what was synced.
from tests.swarm.store.preload import run_with_faults
from tests.thorough import IS_THOROUGH

pytestmark = pytest.mark.long

NUM_CUTS = 20
SEEDS = range(1, 11 if IS_THOROUGH else 4)


@pytest.mark.parametrize("seed", SEEDS)
def test_power_cuts_lose_no_record_and_reuse_no_sequence_number(
    tmp_path: Path,
    folder: Path,  # noqa: F811
    seed: int,
) -> None:
    output = run_with_faults(faults_library(tmp_path), "tests.chaos.power", seed, NUM_CUTS, folder)
    num_updates, num_manifests = map(int, output.split())
    assert num_updates > NUM_CUTS and num_manifests > NUM_CUTS / 2
