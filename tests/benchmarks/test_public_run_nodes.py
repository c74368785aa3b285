"""Smaller versions of the parts `flood` and `processes` of the benchmark `public_run`."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.swarm.public_run_parts.flood import run_flood
from benchmarks.swarm.public_run_parts.processes import run_with_killed_sealer
from spikemesh.swarm.pooling.limits import MAX_NEW_KEYS
from testbed.simulator import run_in_virtual_time

pytestmark = pytest.mark.long


def test_flood_neither_displaces_established_guests_nor_locks_a_newcomer_out() -> None:
    figures = run_in_virtual_time(
        run_flood(num_keys=2 * MAX_NEW_KEYS, num_established=3, num_newcomers=2, num_rounds=20)
    )
    assert figures.num_used >= 0.9 * figures.num_submitted
    assert figures.newcomer_waits
    assert figures.max_queued <= MAX_NEW_KEYS + 3 + len(figures.newcomer_waits), "newcomers become established too"


def test_guest_finishes_a_run_although_its_sealer_is_killed(tmp_path: Path) -> None:
    """How long guests idle depends on the machine, so tests/swarm/roles/test_guest_rounds.py checks that."""
    figures = run_with_killed_sealer(tmp_path, "tiny", num_guests=1, num_rounds=10)
    assert figures.num_digests == 1
    assert figures.num_credited_after_kill == figures.num_moved
    assert figures.losses_bpb[-1] < figures.losses_bpb[0]
