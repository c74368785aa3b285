"""Who takes up room without delivering anything: those whose work counts are not kept waiting by it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from spikemesh.node import GossipConfig, Node
from spikemesh.sim.fixtures import RUN_ID, contribution, identity
from spikemesh.transport import Slots
from tests.hostile.liars import Key, beside
from tests.hostile.moves import LIAR, delivering_after, naming, send
from tests.node.world import World, in_world, publish
from tests.transport.memory import MemoryTransport

NUM_KEYS = 40


def delivery_s(folder: Path, prepare: Callable[[Node], None], num_announced: int) -> float:
    """Virtual seconds until two who work have each other's ten contributions, among many peers."""
    spent_s = 0.0

    async def story(world: World) -> None:
        nonlocal spent_s
        first = await world.start(1)
        second = await world.start(2, first)
        for number, node in enumerate((first, second), 1):
            await publish(node, *contribution(number, 1))
        await world.until_equal(first, second)
        others = [await world.start(LIAR + n, first, second, prepare=prepare) for n in range(NUM_KEYS)]
        announced = [
            asyncio.ensure_future(send(other, node, naming(b"never sent %d" % n, 1, author=LIAR + n)))
            for n, other in enumerate(others[:num_announced])
            for node in (first, second)
        ]
        await world.clock.sleep(1)
        start_s = world.clock.monotonic_s()
        for seq in range(2, 12):
            for number, node in enumerate((first, second), 1):
                await publish(node, *contribution(number, seq))
            await world.until_equal(first, second)
        spent_s = world.clock.monotonic_s() - start_s
        for task in announced:
            task.cancel()

    in_world(folder, story)
    return spent_s


def test_deltas_that_never_come_hold_up_nobody_whose_work_counts(tmp_path: Path) -> None:
    """Each of many free keys tells everybody of a contribution, and is silent when asked for its delta."""
    calm_s = delivery_s(tmp_path / "calm", lambda node: None, 0)
    assert delivery_s(tmp_path / "attacked", delivering_after(3600), NUM_KEYS) <= 3 * calm_s


def test_free_keys_that_agree_with_everybody_keep_no_news_from_those_who_work(tmp_path: Path) -> None:
    """They answer, hold nothing and pass nothing on. Four who work know forty of them."""

    async def story(world: World) -> None:
        first = await world.start(1)
        honest = [first, *[await world.start(number, first) for number in (2, 3, 4)]]
        for number, node in enumerate(honest, 1):
            await publish(node, *contribution(number, 1))
        await world.until_equal(*honest)
        spent_s = 0.0
        numbers = range(LIAR, LIAR + NUM_KEYS)
        keys = [Key(n, RUN_ID, MemoryTransport(world.network, id=identity(n).id)) for n in numbers]
        async with beside(*(key.run(*(key.hold(node.transport.address) for node in honest)) for key in keys)):
            await world.clock.sleep(1)
            for seq in range(2, 7):
                for number, node in enumerate(honest, 1):
                    await publish(node, *contribution(number, seq))
                spent_s += await world.until_equal(*honest)
        assert spent_s <= 5 * GossipConfig().period_s

    in_world(tmp_path, story)


@pytest.mark.parametrize("counts", [True, False])
def test_one_kind_leaves_the_other_a_third(counts: bool) -> None:
    slots = Slots(9)
    while slots.has_room(counts=counts):
        slots.take(counts=counts)
    for _ in range(3):
        assert slots.has_room(counts=not counts)
        slots.take(counts=not counts)
    assert not slots.has_room(counts=not counts)


def test_a_place_goes_to_whoever_waits_and_to_nobody_who_left() -> None:
    async def story() -> None:
        slots, order = Slots(3), list[int]()
        blocked = asyncio.Event()

        async def hold(number: int) -> None:
            async with slots.slot(counts=False):
                order.append(number)
                await blocked.wait()

        tasks = [asyncio.ensure_future(hold(number)) for number in range(5)]
        await asyncio.sleep(0)
        assert order == [0, 1]
        tasks[2].cancel()
        blocked.set()
        await asyncio.gather(*tasks, return_exceptions=True)
        assert order == [0, 1, 3, 4]
        for _ in range(2):
            assert slots.has_room(counts=False)
            slots.take(counts=False)

    asyncio.run(story())
