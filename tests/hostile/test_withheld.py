"""Deltas that never come hold up nobody's record but their own, whoever announces them."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from blake3 import blake3

from spikemesh.crdt import SyncMessage
from spikemesh.errors import PeerUnreachable
from spikemesh.node import Node
from spikemesh.node.admission import MAX_FETCHES, MAX_FETCHES_PER_SENDER, Overdue
from spikemesh.node.transfer import LATE_S
from spikemesh.sim.fixtures import contribution
from tests.hostile.moves import LIAR, delivering_after, naming
from tests.node.world import World, in_world, publish

AWAY = 30


async def working(world: World, *numbers: int) -> list[Node]:
    """Nodes whose work counts, in a run of which most was made by one who is away: no snapshot helps them out."""
    nodes: list[Node] = []
    for number in numbers:
        nodes.append(await world.start(number, *nodes))
        await publish(nodes[-1], *contribution(number, 1))
    for seq in range(1, 1 + 2 * len(numbers)):
        await publish(nodes[0], *contribution(AWAY, seq))
    await world.until_equal(*nodes)
    return nodes


@pytest.mark.parametrize("num_withheld", [1, 63, 1000])
def test_a_record_that_a_liar_tells_with_withheld_ones_comes_from_others(tmp_path: Path, num_withheld: int) -> None:
    async def story(world: World) -> None:
        first, second = await working(world, 1, 2)
        liar = await world.start(LIAR, first, second, prepare=delivering_after(3600))
        record, delta = contribution(2, 2)
        withheld = [naming(b"never sent %d" % seq, seq).wire for seq in range(1, 1 + num_withheld)]
        telling = asyncio.ensure_future(first.admission.admit([*withheld, record.wire], liar.transport.address))
        await world.clock.sleep(0.1)
        await publish(second, record, delta)
        await world.until(lambda: record in first.ledger.replica.records, timeout_s=6)
        telling.cancel()

    in_world(tmp_path, story)


def test_deltas_that_do_not_come_keep_no_slot(tmp_path: Path) -> None:
    """Of each liar four are waited for, in all more than there are slots; their work counts as much as anybody's."""

    async def story(world: World) -> None:
        first, second = await working(world, 1, 2)
        numbers, told = range(LIAR, LIAR + 1 + MAX_FETCHES // MAX_FETCHES_PER_SENDER), []
        liars = [await world.start(number, first) for number in numbers]
        for number, liar in zip(numbers, liars, strict=True):
            await publish(liar, *contribution(number, 1))
        await world.until_equal(first, second, *liars)
        for number, liar in zip(numbers, liars, strict=True):
            delivering_after(3600)(liar)
            withheld = [naming(b"never sent %d" % seq, seq, author=number).wire for seq in range(2, 10)]
            told.append(asyncio.ensure_future(first.admission.admit(withheld, liar.transport.address)))
        await world.clock.sleep(0.1)
        record, delta = contribution(2, 2)
        second.ledger.insert([record], {blake3(delta).digest(): delta})
        start_s = world.clock.monotonic_s()
        await first.admission.admit([record.wire], second.transport.address)
        assert world.clock.monotonic_s() - start_s < 3 * LATE_S
        for telling in told:
            telling.cancel()

    in_world(tmp_path, story)


def test_late_deltas_are_waited_for_only_while_there_is_room(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        overdue, fetches = Overdue(max_bytes=2), [world.clock.sleep(wait_s) for wait_s in (5, 1, 1)]
        waited = [overdue.wait_for(asyncio.ensure_future(fetch), num_bytes=1) for fetch in fetches]
        given_up, *arrived = await asyncio.gather(*waited, return_exceptions=True)
        assert isinstance(given_up, PeerUnreachable)
        assert arrived == [None, None]

    in_world(tmp_path, story)


def test_news_go_to_those_who_send_their_deltas(tmp_path: Path) -> None:
    """However many others there are whose work counts and who pass nothing on."""

    async def story(world: World) -> None:
        first, second, *others = await working(world, 1, 2, *range(10, 22))
        for other in others:
            delivering_after(3600, SyncMessage)(other)
            first.admission.line.late.add(other.id)
        for seq in range(20, 25):
            record, delta = contribution(1, seq)
            await publish(first, record, delta)
            await world.until(lambda record=record: record in second.ledger.replica.records, timeout_s=0.5)

    in_world(tmp_path, story)
