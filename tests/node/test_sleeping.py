"""A laptop sleeps for eight hours with its lid closed. On some systems the clock of its timers goes on meanwhile, on
others it stands still; either way all is as before soon after it wakes."""

from __future__ import annotations

import asyncio
import random
from dataclasses import fields
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from spikemesh.node import BucketCalls, BucketConfig, BucketGossip, Node, Pace, SystemClock, clock
from spikemesh.node.clock import inline
from spikemesh.run.join import _leave_in_time, _Over
from spikemesh.run.open import OpenNode
from spikemesh.sim import run_virtually
from spikemesh.sim.clock import VirtualTimeLoop
from spikemesh.sim.fixtures import contribution
from spikemesh.transport.bucket import Bucket
from tests.node.world import World, in_world, publish

NIGHT_S = 8 * 3600.0
SOON_S = 30.0


class Lid:
    """`time` as a machine that sleeps now and then has it, in the virtual time of its loop."""

    CLOCK_BOOTTIME = CLOCK_MONOTONIC = 0

    def __init__(self, *, timers_go_on: bool) -> None:
        self._timers_go_on, self._slept_s = timers_go_on, 0.0

    def close_for(self, duration_s: float) -> None:
        if self._timers_go_on:
            loop = asyncio.get_running_loop()
            assert isinstance(loop, VirtualTimeLoop)
            loop._jumping.now_s += duration_s
        else:
            self._slept_s += duration_s

    def monotonic(self) -> float:
        return asyncio.get_running_loop().time()

    def clock_gettime(self, _number: int) -> float:
        return self.monotonic() + self._slept_s


@pytest.fixture(params=[True, False], ids=["timers go on", "timers stand still"])
def lid(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Lid:
    lid = Lid(timers_go_on=request.param)
    monkeypatch.setattr(clock, "time", lid)
    return lid


def test_what_was_due_is_done_soon_after_waking(lid: Lid) -> None:
    async def story() -> None:
        waiting = asyncio.ensure_future(SystemClock().sleep(NIGHT_S + 100.0))
        await asyncio.sleep(100.0)
        assert not waiting.done()
        lid.close_for(NIGHT_S)
        await asyncio.wait_for(waiting, SOON_S)

    run_virtually(story())


def test_who_was_told_to_stay_for_a_night_leaves_after_it(lid: Lid) -> None:
    """As people count it, with the hours in which the lid was closed."""

    async def story() -> None:
        clock = SystemClock()
        told: dict[str, Any] = dict.fromkeys(field.name for field in fields(OpenNode))
        told |= {"node": SimpleNamespace(clock=clock), "leaves_at_s": clock.passed_s() + NIGHT_S}
        opened = OpenNode(**told)
        leaving = asyncio.ensure_future(_leave_in_time(opened))
        await asyncio.sleep(100.0)
        assert opened.leaves_s == NIGHT_S - 100.0
        lid.close_for(NIGHT_S)
        with pytest.raises(_Over):
            await asyncio.wait_for(leaving, SOON_S)

    run_virtually(story())


def test_it_hears_of_the_others_by_gossip_and_bucket_soon_after_waking(lid: Lid, tmp_path: Path) -> None:
    def with_bucket(node: Node) -> None:
        calls = BucketCalls(Bucket(str(tmp_path / "bucket")), inline)
        config = BucketConfig(period_s=5.0, longest_period_s=160.0)
        node.add_bucket(BucketGossip(calls=calls, context=node.context, rng=random.Random(1), config=config))

    async def story(world: World) -> None:
        world.clock = SystemClock()  # type: ignore[assignment]
        first = await world.start(1, prepare=with_bucket)
        peer = await world.start(2, first)
        apart = await world.start(3, prepare=with_bucket)
        await asyncio.sleep(600.0)  # until looks into the bucket are rare
        await publish(first, *contribution(1, 1))
        lid.close_for(NIGHT_S)
        await publish(peer, *contribution(2, 1))
        await world.until_equal(first, peer, timeout_s=SOON_S)
        await world.until(lambda: len(apart.ledger.replica.records) >= 1, timeout_s=SOON_S)

    in_world(tmp_path, story)


def test_a_record_that_was_told_before_and_after_is_no_reason_to_doubt_the_sum(lid: Lid, tmp_path: Path) -> None:
    async def story(world: World) -> None:
        world.clock = SystemClock()  # type: ignore[assignment]
        node = await world.start(1)
        record, delta = contribution(1, 1)
        await publish(node, record, delta)
        node.ledger.is_taken_over = True
        recount = node.context.recount
        recount.told([record.wire])
        lid.close_for(NIGHT_S)
        recount.told([record.wire])
        assert not recount._reason.is_set()
        num_told = 2
        while not recount._reason.is_set():  # nobody takes it
            await asyncio.sleep(10.0)
            recount.told([record.wire])
            num_told += 1
        assert num_told < 100

    in_world(tmp_path, story)


def test_a_night_does_not_change_how_fast_it_trains() -> None:
    pace = Pace()
    for duration_s in (1.0, 1.0, NIGHT_S, 1.0):
        pace.ended(1000, duration_s)
    assert pace.tokens_per_s == 1000.0
