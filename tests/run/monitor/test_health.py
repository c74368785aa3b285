"""Tests of the typed diagnosis of a node. `tests/ui/dashboard/test_recording.py` tests each problem's wording."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from spikemesh.run.monitor import health
from spikemesh.run.monitor.pause_reasons import OutsideHours, PauseReason, Requested
from tests.ui.demo.statistics import make_statistics


def test_all_problems_are_found_and_the_most_serious_one_is_the_diagnosis() -> None:
    stats = replace(make_statistics(), free_bytes=5, role="banned", unreachable_relay="http://down/")
    expected = [health.DiskNearlyFull(5), health.NoLongerMember("banned"), health.RelayDown("http://down/")]
    assert health.find_problems(stats) == expected
    assert health.diagnose(stats, is_running=True, now_s=0) == expected[0]
    assert health.diagnose(stats, is_running=True, now_s=600) == health.Unresponsive(600)
    assert isinstance(health.diagnose(stats, is_running=False, now_s=0), health.Stopped)


@pytest.mark.parametrize("reason", [Requested(0), OutsideHours("22:00")])
def test_diagnosis_has_the_reason_for_a_pause(reason: PauseReason) -> None:
    stats = make_statistics()
    stats = replace(stats, worker=replace(stats.worker, state="paused", pause_reason=reason))
    state = health.diagnose(stats, is_running=True, now_s=0)
    assert state == health.Paused(reason)
