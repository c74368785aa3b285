"""Sealers take turns. A race between them loses no update without a pin."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from spikemesh.swarm.crdt import Record
from spikemesh.swarm.crdt.moderation import AddSealer
from spikemesh.swarm.ledger.pins import Review
from spikemesh.swarm.node import Node
from spikemesh.swarm.roles.sealer import MIN_INTERVAL_S, TURN_S
from tests.swarm.node.mesh import Mesh, each_backend

LARGE_TAIL = 30
"""Enough updates to make a sealer seal them."""


def watch_manifests(nodes: Sequence[Node]) -> dict[bytes, bytes]:
    """Return a map that collects the signer of each manifest that one of the nodes adopts, by the manifest's id."""
    signers = {}
    for node in nodes:
        node.admission.switch_listeners.append(
            lambda _, new: signers.update({new.manifest.signed.id: new.manifest.body.signer})
        )
    return signers


def watch_reviews(node: Node) -> list[Review]:
    reviews = list[Review]()
    node.ledger.before_change = lambda _, review: reviews.append(review)
    return reviews


async def start_sealers(mesh: Mesh, count: int, **options: object) -> list[Node]:
    """Start the nodes from 0 up to `count` as sealers."""
    nodes = [await mesh.join(number, **options) for number in range(count)]
    for node in nodes[1:]:
        await mesh.decide(AddSealer(node.id))
    await mesh.settle()
    return nodes


async def test_automatic_manifests_are_rate_limited(mesh: Mesh) -> None:
    manifests = watch_manifests([await mesh.join(0)])
    await mesh.publish(0, 3)
    await mesh.clock.sleep(10 * MIN_INTERVAL_S)
    assert not manifests
    for _ in range(10):
        await mesh.publish(0, LARGE_TAIL)
        await mesh.clock.sleep(MIN_INTERVAL_S / 4)
    assert 2 <= len(manifests) <= 3


async def test_admin_key_alone_makes_no_node_seal(mesh: Mesh) -> None:
    node = await mesh.join(5, has_admin_key=True)
    await mesh.publish(5, LARGE_TAIL)
    await mesh.clock.sleep(5 * TURN_S)
    assert node.role == "member"
    assert len(node.ledger.records.tail) == LARGE_TAIL
    await mesh.decide(AddSealer(node.id), 5)
    await mesh.wait_until(lambda: not node.ledger.records.tail, timeout_s=2 * TURN_S)


@pytest.mark.long
@each_backend
async def test_one_sealer_seals_until_it_leaves_and_then_the_next_steps_in(mesh: Mesh) -> None:
    sealers = await start_sealers(mesh, 3)
    member = await mesh.join(3)
    manifests = watch_manifests(sealers)

    async def find_signers() -> list[bytes]:
        """Fill the tail twice, and return the signers of all new manifests, including any that lose a race."""
        manifests.clear()
        for _ in range(2):
            await mesh.publish(3, LARGE_TAIL)
            await mesh.clock.sleep(3 * TURN_S)
            assert not member.ledger.records.tail
        return list(manifests.values())

    first, second, _ = member.ledger.records.sealers_in_turn
    assert await find_signers() == [first, first]
    number = [node.id for node in sealers].index(first)
    await mesh.stop(number)
    assert await find_signers() == [second, second]
    await mesh.join(number)
    assert await find_signers() == [second, second]
    await mesh.settle(6 * LARGE_TAIL)


@pytest.mark.long
@each_backend
@pytest.mark.parametrize("num_seals", [1, 4], ids=["within the archive", "beyond the archive"])
async def test_updates_of_the_loser_of_a_race_return_or_are_pinned(mesh: Mesh, num_seals: int) -> None:
    winner, _ = await start_sealers(mesh, 2)
    await mesh.stop(1)
    loser = await mesh.join(1, is_connected=False, budget_bytes=0)
    reviews = watch_reviews(loser)
    own = list[Record]()
    for _ in range(num_seals):
        own += await mesh.publish(1, 20)
        await mesh.seal(1)
    await mesh.publish(0, 100)
    await mesh.seal(0)
    num_stored = loser.ledger.archive.num_reversible
    assert (num_stored == len(own)) == (num_seals == 1)

    await mesh.clock.sleep(3.0)
    await mesh.connect(1)
    await mesh.settle()
    returned = [record for record in own if winner.ledger.records.is_visible(record.id)]
    assert any(review.discards_updates for review in reviews) == (returned != own)
    assert returned == own[-num_stored:]
    assert loser.ledger.sum_check.wrong is None
