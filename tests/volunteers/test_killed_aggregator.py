"""A real guest process moves to another aggregator when its own is killed."""

from __future__ import annotations

from pathlib import Path

import pytest

from spikemesh.lm.presets import load_preset
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.ui.demo.processes import LocalSwarm, have_converged
from testbed.volunteers import public_run
from testbed.volunteers.public_run import read_statistics, wait_until

pytestmark = pytest.mark.long


def has_finished(stats: list[NodeStatistics]) -> bool:
    aggregator, guest = stats
    is_scored = any(point.digest == aggregator.digest for point in aggregator.validation_curve)
    return is_scored and have_converged([guest]) and aggregator.set_digest == guest.set_digest


def test_guest_finishes_a_run_although_its_aggregator_is_killed(tmp_path: Path) -> None:
    """How long guests idle depends on the machine, so tests/public/guest/test_rounds.py checks that."""
    budget_tokens = 10 * load_preset("tiny").train.round_tokens
    public_run.run_command("init", tmp_path / "founder", "--preset", "tiny", "--public", "--tokens", budget_tokens)
    aggregators = [public_run.make_aggregator(tmp_path / name) for name in ("founder", "second")]
    guest = public_run.make_paused_guest(tmp_path / "guest")

    with LocalSwarm([guest, *aggregators]) as swarm:
        public_run.start_together(swarm, aggregators, [guest])
        killed = public_run.find_preferred_aggregator(guest, aggregators)
        (survivor,) = (aggregator for aggregator in aggregators if aggregator is not killed)
        wait_until(swarm, [survivor], lambda stats: stats[0].progress >= 0.4)
        killed.kill()
        credit_at_kill = read_statistics(guest).num_own_tokens
        wait_until(swarm, [survivor, guest], has_finished)

        assert read_statistics(guest).digest == read_statistics(survivor).digest
        assert read_statistics(guest).num_own_tokens > credit_at_kill
        curve = read_statistics(survivor).validation_curve
        assert curve[-1].bits_per_byte < curve[0].bits_per_byte
