"""Nodes that have trained without contact end up with the average of their models, by gossip and through a bucket."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path

import pytest

from spikemesh.run.monitor.collect import collect_statistics
from spikemesh.swarm.crdt import WEIGHT_ONE
from spikemesh.swarm.crdt.moderation import AddSealer
from spikemesh.swarm.crdt.records import FULL_SHARE
from spikemesh.swarm.ledger.pins import MAX_SHRUNK_WEIGHT, Review
from spikemesh.swarm.roles.sealer import MAX_WAIT_S
from testbed.simulator.cluster import get_digests
from testbed.simulator.fixtures import peer_id
from tests.swarm.node.mesh import Mesh, each_backend, through_bucket

HALF = FULL_SHARE // 2


def count_shares(mesh: Mesh, number: int = 0) -> dict[int, int]:
    return dict(Counter(record.share for record in mesh.nodes[number].ledger.records.iter_visible()))


async def train_apart(mesh: Mesh, num_rounds: int, *, has_two_sealers: bool = False, weight: int = 1024) -> None:
    """Let the nodes 0 and 1 publish one update together, and then `num_rounds` each while node 1 is cut off."""
    await mesh.join(0)
    await mesh.join(1)
    if has_two_sealers:
        await mesh.decide(AddSealer(peer_id(1)))
    await mesh.train(0)
    await mesh.settle(1)
    await mesh.leave(1)
    await mesh.join(1, is_connected=False)
    for number in (0, 1):
        await mesh.train(number, num_rounds, weight=weight)


async def heal(mesh: Mesh) -> None:
    num_updates = len({record.id for node in mesh.nodes.values() for record in node.ledger.records})
    await mesh.connect(1)
    ledgers = [node.ledger for node in mesh.nodes.values()]

    def has_healed() -> bool:
        return all(len(ledger.records) == num_updates and not ledger.records.waiting for ledger in ledgers)

    await mesh.wait_until(has_healed, timeout_s=120.0)
    await mesh.settle(num_updates)


@each_backend
@pytest.mark.parametrize("sealed", [(), (0,), (0, 1)], ids=str)
async def test_branches_are_averaged_and_a_newcomer_and_a_restart_agree(mesh: Mesh, sealed: tuple[int, ...]) -> None:
    await train_apart(mesh, 4, has_two_sealers=1 in sealed)
    for number in sealed:
        await mesh.seal(number)
    await heal(mesh)
    assert count_shares(mesh) == {FULL_SHARE: 1, HALF: 8}
    assert collect_statistics(mesh.nodes[1]).num_averaged == 8
    assert mesh.nodes[1].ledger.sum_check.wrong is None

    await mesh.leave(1)
    await mesh.join(1)
    await mesh.join(2)
    await mesh.settle(9)


async def test_workers_write_the_version_vectors_that_show_their_branches(mesh: Mesh, tmp_path: Path) -> None:
    await mesh.join(0)
    await mesh.join(1, is_connected=False)
    await asyncio.gather(*(mesh.make_worker(number, tmp_path, 5)[0].run() for number in (0, 1)))
    await heal(mesh)
    assert count_shares(mesh) == {HALF: 10}


@through_bucket
async def test_sealer_without_the_deltas_leaves_the_branch_to_one_that_has_them(mesh: Mesh) -> None:
    await train_apart(mesh, 4, has_two_sealers=True)
    await mesh.publish(0, 60)
    await mesh.train(0)
    await mesh.seal(0)
    await mesh.leave(0)
    await mesh.connect(1)  # It downloads the sum, which is smaller than the deltas.
    await mesh.clock.sleep(MAX_WAIT_S / 2)
    assert len(mesh.nodes[1].ledger.records.waiting) == 4
    await mesh.join(0)
    await mesh.wait_until(lambda: not mesh.nodes[1].ledger.records.waiting, timeout_s=120.0)
    await mesh.settle()
    assert 0 not in count_shares(mesh)


async def test_long_branch_that_loses_is_reported_and_its_model_is_kept(mesh: Mesh) -> None:
    num_rounds = MAX_SHRUNK_WEIGHT // WEIGHT_ONE + 1
    await train_apart(mesh, num_rounds, weight=WEIGHT_ONE)
    await mesh.train(0)
    await mesh.seal(0)
    sealers_model = get_digests(mesh.nodes[0])[1]
    reviews = list[Review]()
    mesh.nodes[1].ledger.before_change = lambda _, review: reviews.append(review)

    await heal(mesh)
    assert get_digests(mesh.nodes[1])[1] == sealers_model
    assert [collect_statistics(mesh.nodes[number]).num_own_discarded for number in (0, 1)] == [0, num_rounds]
    assert collect_statistics(mesh.nodes[0]).num_discarded == num_rounds
    assert reviews[0].shrinks_updates
    for node in mesh.nodes.values():  # Each update claims one token, and the discarded ones use no budget.
        assert node.ledger.records.num_tokens == node.ledger.records.num_visible - num_rounds


async def test_lost_delta_of_the_tail_does_not_stop_a_node_when_its_share_changes(mesh: Mesh) -> None:
    await train_apart(mesh, 3)
    ledger = mesh.nodes[0].ledger
    lost = list(ledger.records.tail.values())[-1].body.delta_hash
    ledger.store.blobs.delete(lost)
    await mesh.connect(1)
    await mesh.wait_until(lambda: len(ledger.records) == 6, timeout_s=60.0)
    assert ledger.replica.digest == ledger.sums.build_replica(ledger.records).digest


async def test_workers_that_finish_together_leave_with_the_average(mesh: Mesh) -> None:
    await train_apart(mesh, 4)
    await mesh.seal(0)
    await mesh.connect(1)

    async def finish(number: int) -> dict[int, int]:
        await mesh.nodes[number].finish_training(wait_for_others=True)
        shares = count_shares(mesh, number)
        await mesh.stop(number)
        return shares

    async with asyncio.timeout(60.0):
        assert await asyncio.gather(finish(0), finish(1)) == 2 * [{FULL_SHARE: 1, HALF: 8}]
