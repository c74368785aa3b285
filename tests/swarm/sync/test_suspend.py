"""A node recovers quickly after its machine was suspended for eight hours.

Timers keep running during suspend on some systems and stop on others, so the tests cover both.
"""

from __future__ import annotations

import asyncio
import random
from dataclasses import fields
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from spikemesh.diloco.rounds.throughput import ThroughputMeter
from spikemesh.run.download.waiting import TimeLimit
from spikemesh.run.join import _enforce_time_limit
from spikemesh.run.session import NodeSession
from spikemesh.swarm import clock
from spikemesh.swarm.clock import SystemClock, run_inline
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.bucket.backend import BucketBackend, BucketConfig
from spikemesh.swarm.sync.bucket.client import BucketClient
from spikemesh.swarm.transport.bucket import Bucket
from testbed.simulator.clock import VirtualTimeLoop
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import make_update

NIGHT_S = 8 * 3600.0
SOON_S = 30.0


class SuspendableTime:
    """A replacement for the `time` module that simulates system suspend in virtual time."""

    CLOCK_BOOTTIME = CLOCK_MONOTONIC = 0

    def __init__(self, *, timers_run: bool) -> None:
        self._timers_run = timers_run
        self._slept_s = 0.0

    def suspend(self, duration_s: float) -> None:
        if self._timers_run:
            loop = asyncio.get_running_loop()
            assert isinstance(loop, VirtualTimeLoop)
            loop._time_selector.now_s += duration_s
        else:
            self._slept_s += duration_s

    def perf_counter(self) -> float:
        return asyncio.get_running_loop().time()

    def time(self) -> float:
        return self.clock_gettime(self.CLOCK_BOOTTIME)

    def clock_gettime(self, _number: int) -> float:
        return self.perf_counter() + self._slept_s


@pytest.fixture(params=[True, False], ids=["timers run", "timers stop"])
def fake_time(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> SuspendableTime:
    fake_time = SuspendableTime(timers_run=request.param)
    monkeypatch.setattr(clock, "time", fake_time)
    monkeypatch.setattr("spikemesh.utils.system.process.time", fake_time)
    return fake_time


async def test_overdue_timer_fires_soon_after_resume(fake_time: SuspendableTime) -> None:
    waiting = asyncio.ensure_future(SystemClock().sleep(NIGHT_S + 100.0))
    await asyncio.sleep(100.0)
    assert not waiting.done()
    fake_time.suspend(NIGHT_S)
    await asyncio.wait_for(waiting, SOON_S)


async def test_time_limit_includes_suspended_time(fake_time: SuspendableTime) -> None:
    clock = SystemClock()
    arguments: dict[str, Any] = dict.fromkeys(field.name for field in fields(NodeSession))
    arguments |= {"node": SimpleNamespace(clock=clock), "deadline_s": clock.boottime_s() + NIGHT_S}
    session = NodeSession(**arguments)
    time_limit = asyncio.ensure_future(_enforce_time_limit(session))
    await asyncio.sleep(100.0)
    assert session.exit_in_s == NIGHT_S - 100.0
    fake_time.suspend(NIGHT_S)
    with pytest.raises(TimeLimit):
        await asyncio.wait_for(time_limit, SOON_S)


@pytest.mark.long
async def test_gossip_and_bucket_sync_soon_after_resume(
    cluster: Cluster, fake_time: SuspendableTime, tmp_path: Path
) -> None:
    def with_bucket(node: Node) -> None:
        client = BucketClient(Bucket(str(tmp_path / "bucket")), run_inline)
        config = BucketConfig(period_s=5.0, max_period_s=160.0)
        node.add_bucket(BucketBackend(client=client, context=node.context, rng=random.Random(1), config=config))

    cluster.clock = SystemClock()  # type: ignore[assignment]
    first = await cluster.start(1, prepare=with_bucket)
    peer = await cluster.start(2, first)
    bucket_only = await cluster.start(3, prepare=with_bucket)
    await asyncio.sleep(600.0)  # Let the polling interval grow to its maximum.
    await first.publish(*make_update(1, 1))
    fake_time.suspend(NIGHT_S)
    await peer.publish(*make_update(2, 1))
    await cluster.wait_until_equal(first, peer, timeout_s=SOON_S)
    await cluster.wait_until(lambda: len(bucket_only.ledger.records) >= 1, timeout_s=SOON_S)


def test_suspend_does_not_skew_throughput() -> None:
    meter = ThroughputMeter()
    for duration_s in (1.0, 1.0, NIGHT_S, 1.0):
        meter.record_round(num_other_tokens=0, num_tokens=1000, num_bytes=2500, duration_s=duration_s)
    assert meter.tokens_per_s == 1000.0 and meter.bytes_per_s == 2500.0


def test_time_left_is_right_after_resuming_near_the_end_of_a_round() -> None:
    meter = ThroughputMeter()
    meter.record_round(num_other_tokens=0, num_tokens=0, num_bytes=0, duration_s=0.5)
    assert meter.estimate_remaining_s(640) is None
    meter.record_round(num_other_tokens=0, num_tokens=200, num_bytes=0, duration_s=2.0)
    assert meter.estimate_remaining_s(64_000) == 640.0
    meter.record_round(num_other_tokens=1200, num_tokens=200, num_bytes=0, duration_s=2.0)
    assert meter.estimate_remaining_s(64_000) == 160.0
