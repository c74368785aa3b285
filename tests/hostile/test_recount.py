"""A sum that was taken over is folded anew when others give a reason to, and nobody else can be made to work."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from blake3 import blake3

from spikemesh.crdt import Replica
from spikemesh.node import Event, Node
from spikemesh.node.events import Recounted, Unaccounted, Uncounted
from spikemesh.sim.fixtures import contribution
from tests.hostile.moves import LIAR, START, naming, plant, pretend
from tests.node.world import World, digests, in_world, publish

HOUR_S = 3600.0


class Told:
    """For `World.start`: what a node tells its user."""

    def __init__(self) -> None:
        self.events = list[Event]()

    def __call__(self, node: Node) -> None:
        node.events._listeners = (self.events.append,)
        node.ledger.store.blobs.put_verified(blake3(START).digest(), START)  # as everybody has it

    def recounts(self) -> list[bool]:
        """Whether each found the own sum false."""
        return [event.was_false for event in self.events if isinstance(event, Recounted)]


async def with_history(world: World, told: Told | None = None) -> Node:
    """A node that has folded a history of more than a few contributions itself."""
    node = await world.start(1, prepare=told or Told())
    for seq in range(1, 13):
        await publish(node, *contribution(1, seq))
    return node


async def taken_in(world: World, known: Node, replica: Replica) -> tuple[Node, Told]:
    """A newcomer whose ticket is that of a liar who holds this replica; afterwards it meets an honest node."""
    told, liar = Told(), await world.start(LIAR, prepare=lambda node: pretend(node, replica))
    newcomer = await world.start(3, liar, prepare=told)
    assert digests(newcomer) == (replica.records.digest, replica.sum.digest)
    unaccounted = [event.num_contributions for event in told.events if isinstance(event, Unaccounted)]
    assert unaccounted == [len(replica.records.visible)]
    await world.stop(LIAR)
    await newcomer.enter((known.transport.address,))
    return newcomer, told


def another_sum(replica: Replica) -> Replica:
    """For the same records."""
    return Replica(replica.records, plant(replica, next(iter(replica.records))).sum)


@pytest.mark.parametrize(
    "planted",
    [
        another_sum,
        lambda replica: plant(replica, naming(START, 1)),
        lambda replica: plant(replica, naming(contribution(1, 2)[1], 1, num_bytes=7)),
    ],
    ids=["equal records", "a record of what is no delta", "a record of another length"],
)
def test_a_false_sum_that_a_newcomer_took_is_mended(tmp_path: Path, planted: Callable[[Replica], Replica]) -> None:
    async def story(world: World) -> None:
        first = await with_history(world)
        newcomer, told = await taken_in(world, first, planted(first.ledger.replica))
        await world.until_equal(first, newcomer, timeout_s=HOUR_S)
        assert told.recounts() == [True]
        await publish(newcomer, *contribution(3, 1))
        await world.until_equal(first, newcomer)
        await world.stop(3)
        assert digests(await world.start(3, first)) == digests(first)

    in_world(tmp_path, story)


def test_what_cannot_be_checked_is_said(tmp_path: Path) -> None:
    """The false sum stands for a contribution whose delta its author never shows."""

    async def story(world: World) -> None:
        first = await with_history(world)
        withheld, _ = contribution(LIAR, 1)
        newcomer, told = await taken_in(world, first, plant(first.ledger.replica, withheld))
        await world.until(lambda: any(isinstance(event, Uncounted) for event in told.events), timeout_s=HOUR_S)
        await publish(newcomer, *contribution(3, 1))
        await world.until(lambda: first.ledger.replica.records.last(newcomer.id) == 1, timeout_s=60)

    in_world(tmp_path, story)


def test_a_liar_costs_a_newcomer_one_recount_and_others_no_byte(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        told, first_told = Told(), Told()
        first = await with_history(world, first_told)
        newcomer = await world.start(3, first, prepare=told)
        before = digests(newcomer)
        for _ in range(2):
            await world.start(
                LIAR, first, newcomer, prepare=lambda node: pretend(node, another_sum(first.ledger.replica))
            )
            await world.clock.sleep(HOUR_S / 6)
            await world.stop(LIAR)
        assert told.recounts() == first_told.recounts() == [False]
        assert digests(newcomer) == digests(first) == before
        assert (newcomer.admission.num_deltas_fetched, first.admission.num_deltas_fetched) == (12, 0)

    in_world(tmp_path, story)


def test_a_node_whose_memory_failed_mends_itself(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        told = Told()
        first = await with_history(world)
        second = await world.start(2, first, prepare=told)
        await world.until_equal(first, second)
        pretend(second, another_sum(second.ledger.replica))
        await world.until_equal(first, second)
        assert told.recounts() == [True]

    in_world(tmp_path, story)
