"""A history reset that arrives late removes what it names, and keeps the training that was sealed in the meantime."""

from __future__ import annotations

import pytest

from spikemesh.swarm.crdt import Record
from spikemesh.swarm.crdt.moderation import AddSealer, RemoveSealer, Retract, Rollback
from spikemesh.swarm.crdt.sealing import seal
from spikemesh.swarm.roles.sealer import sign_draft
from testbed.sealing import get_visible
from testbed.simulator.fixtures import make_identity, make_update, peer_id
from tests.swarm.node.mesh import Mesh, each_backend

ADMIN, SEALER, MEMBER, DEPARTED = range(4)
NUM_LATER = 80


async def leave_the_admin_behind(mesh: Mesh) -> list[Record]:
    """Cut the admin off, and let the others seal more than their archives hold. Return the updates that it knows."""
    await mesh.join(ADMIN)
    sealer = await mesh.join(SEALER, budget_bytes=0)
    await mesh.join(MEMBER, budget_bytes=0)
    for number in (SEALER, DEPARTED):
        await mesh.decide(AddSealer(peer_id(number)))
    known = await mesh.publish(ADMIN, 3)
    await mesh.settle(3)
    await mesh.stop(ADMIN)
    for _ in range(NUM_LATER // 16):
        await mesh.publish(SEALER, 16)
        await mesh.seal(SEALER)
    await mesh.settle(3 + NUM_LATER)
    assert sealer.ledger.archive.num_reversible < NUM_LATER
    await mesh.join(ADMIN, is_connected=False)
    return known + await mesh.publish(ADMIN)


@each_backend
@pytest.mark.parametrize("command", ["remove a sealer", "retract"])
async def test_late_reset_keeps_the_later_training(mesh: Mesh, command: str) -> None:
    known = await leave_the_admin_behind(mesh)
    retracted = (known[0].id,) if command == "retract" else ()
    await mesh.decide(Retract(retracted) if retracted else RemoveSealer(peer_id(DEPARTED)))
    reset = mesh.nodes[ADMIN].ledger.manifest.body.reset
    await mesh.connect(ADMIN)
    await mesh.settle(len(known) - len(retracted) + NUM_LATER)
    for node in mesh.nodes.values():
        assert node.ledger.manifest.body.reset == reset
        assert get_visible(node.ledger.records).keys().isdisjoint(retracted)
        assert node.ledger.sum_check.wrong is None


async def test_late_reset_keeps_the_outcome_of_a_partition_that_the_admin_has_seen_only_half_of(mesh: Mesh) -> None:
    await mesh.join(ADMIN)
    sealer = await mesh.join(SEALER, budget_bytes=0)
    await mesh.join(MEMBER, is_connected=False)
    for number in (SEALER, DEPARTED):
        await mesh.decide(AddSealer(peer_id(number)))
    await mesh.train(ADMIN, 4)
    await mesh.wait_until(lambda: len(sealer.ledger.records) == 4, timeout_s=60.0)
    await mesh.stop(ADMIN)
    await mesh.train(MEMBER, 4)
    await mesh.connect(MEMBER)
    await mesh.settle(8)
    for _ in range(NUM_LATER // 16):
        await mesh.train(SEALER, 16)
        await mesh.seal(SEALER)
    await mesh.settle(8 + NUM_LATER)
    digest = sealer.ledger.replica.digest

    await mesh.join(ADMIN, is_connected=False)
    await mesh.decide(RemoveSealer(peer_id(DEPARTED)))
    await mesh.connect(ADMIN)
    await mesh.settle(8 + NUM_LATER)
    assert sealer.ledger.replica.digest == digest


async def test_training_returns_with_a_sealer_that_was_offline_when_the_reset_arrived(mesh: Mesh) -> None:
    known = await leave_the_admin_behind(mesh)
    await mesh.stop(SEALER)
    await mesh.decide(RemoveSealer(peer_id(DEPARTED)))
    await mesh.connect(ADMIN)
    await mesh.settle()
    await mesh.join(SEALER, budget_bytes=0)
    await mesh.settle(len(known) + NUM_LATER)


@each_backend
async def test_late_rollback_still_discards_the_later_training(mesh: Mesh) -> None:
    known = await leave_the_admin_behind(mesh)
    await mesh.decide(Rollback(known[2].id))
    await mesh.connect(ADMIN)
    await mesh.settle(2)


async def adopt_forgery(mesh: Mesh, *, can_check: bool) -> None:
    """Let the departed sealer seal one more update without adding it to the sum."""
    ledger = mesh.nodes[SEALER].ledger
    (record,) = await mesh.publish(SEALER) if can_check else [make_update(DEPARTED, 1)[0]]
    draft = seal(ledger.records.insert([record]), peer_id(DEPARTED))
    assert ledger.adopt(sign_draft(ledger, draft, ledger.manifest.body.chunks, make_identity(DEPARTED)))


@pytest.mark.parametrize("can_check", [True, False], ids=["wrong sum", "unchecked sum"])
async def test_forgery_of_the_removed_sealer_is_not_kept(mesh: Mesh, can_check: bool) -> None:
    await leave_the_admin_behind(mesh)
    await mesh.stop(MEMBER)
    await adopt_forgery(mesh, can_check=can_check)
    await mesh.decide(RemoveSealer(peer_id(DEPARTED)))
    await mesh.connect(ADMIN)
    await mesh.settle()  # This also checks that the sum is right.
