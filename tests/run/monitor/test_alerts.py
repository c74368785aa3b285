"""Tests for the alerts and progress lines that a running node logs."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from spikemesh.run.monitor.alerts import (
    POLLS_PER_PROGRESS_UPDATE,
    AlertMonitor,
    HealthAlert,
    ProgressUpdate,
    UpdateRetracted,
    UpdatesRemoved,
)
from spikemesh.run.monitor.health import DiskNearlyFull, NeuronsSilent, NoLongerMember
from spikemesh.run.monitor.relay import PERIOD_S, RelayMonitor
from spikemesh.run.monitor.statistics import WorkerStatistics
from spikemesh.swarm.events import EventBus
from spikemesh.swarm.transport.relays import Relays
from spikemesh.ui.cli.render.node import CLEAR_LINE, StatusLine
from tests.support.sim import VirtualClock, run_in_virtual_time
from tests.ui.demo import statistics

MISSING_FOLDER = Path("/nonexistent")


def make_statistics(*, spike_rate: float = 0.2, **changes: object) -> Any:
    """Return made-up statistics of a training node."""
    worker = WorkerStatistics(
        state="training",
        round=11,
        num_rounds=60,
        num_tokens=1000,
        tokens_per_s=512.0,
        progress=0.2,
        loss_nats=2.1311,
        merged_loss_nats=2.054,
        eta_s=720.0,
        spike_rate=spike_rate,
    )
    fields = {"worker": worker, "num_records": 120, "num_updates": 120, "role": "member"}
    return replace(statistics.make_statistics(), **fields | changes)


def test_alerts_fire_once_and_again_on_recurrence() -> None:
    healthy = make_statistics()
    monitor = AlertMonitor(MISSING_FOLDER)
    unhealthy = make_statistics(spike_rate=0.001, retracted_updates=("ab" * 32,), free_bytes=10)
    emitted = [[*monitor.poll(stats)] for stats in (healthy, unhealthy, unhealthy)]
    alerts = [HealthAlert(warning=DiskNearlyFull(10)), HealthAlert(warning=NeuronsSilent(0.001))]
    assert emitted == [[], [UpdateRetracted(id="ab" * 32), *alerts], []]
    assert not [*monitor.poll(healthy)] and len([*monitor.poll(unhealthy)]) == 3


def test_moderation_is_reported_once() -> None:
    monitor = AlertMonitor(MISSING_FOLDER)
    moderated = make_statistics(num_records=125, role="banned")
    emitted = [[*monitor.poll(stats)] for stats in (make_statistics(num_records=122), moderated, moderated)]
    assert emitted == [[], [UpdatesRemoved(num_removed=5), HealthAlert(warning=NoLongerMember("banned"))], []]


def test_progress_update_once_a_minute() -> None:
    monitor = AlertMonitor(MISSING_FOLDER)
    emitted = [event for _ in range(3 * POLLS_PER_PROGRESS_UPDATE) for event in monitor.poll(make_statistics())]
    assert [type(event) for event in emitted] == [ProgressUpdate] * 3
    expected = "round 12 of 60, 12 min 00 s left, loss 3.075 bpb (held-out 2.963), 512 tokens/s, 3 peers, 120 updates"
    assert str(emitted[0]).startswith(expected)


def test_progress_never_passes_the_last_round() -> None:
    statistics = make_statistics()
    statistics = replace(statistics, worker=replace(statistics.worker, round=60))
    monitor = AlertMonitor(MISSING_FOLDER)
    (update,) = (event for _ in range(POLLS_PER_PROGRESS_UPDATE) for event in monitor.poll(statistics))
    assert str(update).startswith("round 60 of 60")


def test_status_line_fits_the_terminal_and_stays_last() -> None:
    output = list[str]()
    line = StatusLine(output.append, lambda: 20)
    line.show(("round 12 of 60", "much too long for this", "3 p"))
    line.print("hello")
    line.show(())
    assert output == [f"{CLEAR_LINE}round 12 of 60, 3 p", f"{CLEAR_LINE}hello\nround 12 of 60, 3 p", CLEAR_LINE]


@pytest.mark.parametrize("is_public", [False, True])
def test_relay_outage_and_recovery_are_reported_once(is_public: bool) -> None:
    """Unreachable public relays are no outage until the node is cut off, because a run may be offline on purpose."""

    async def scenario() -> None:
        clock = VirtualClock()
        emitted = list[str]()
        is_reachable = False
        is_cut_off = False

        async def wait_for_relay(*, timeout_s: float) -> bool:
            return is_reachable

        events = EventBus(clock, lambda event: emitted.append(str(event)))
        relays = Relays(("http://relay/",), is_public)
        monitor = RelayMonitor(relays, wait_for_relay, lambda: is_cut_off, clock, events)
        task = asyncio.ensure_future(monitor.run())
        await clock.sleep(4 * PERIOD_S)
        assert bool(emitted) == bool(monitor.unreachable) == (not is_public)
        is_cut_off = True
        await clock.sleep(4 * PERIOD_S)
        assert len(emitted) == 1 and f"cannot reach {relays}" in emitted[0] and monitor.unreachable
        is_reachable = True
        await clock.sleep(4 * PERIOD_S)
        assert emitted[1:] == [f"reconnected to {relays}"] and not monitor.unreachable
        task.cancel()

    run_in_virtual_time(scenario())


def test_progress_update_shows_the_time_limit() -> None:
    assert "12 min 00 s left, stopping in 1 h 30 min, loss" in str(
        ProgressUpdate.from_statistics(make_statistics(exit_in_s=5400.0))
    )
