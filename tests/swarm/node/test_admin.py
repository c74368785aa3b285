"""The admin's node seals updates in causal order, and a second machine with the admin key causes no lasting split."""

from __future__ import annotations

from spikemesh.swarm.crdt.moderation import AddInvite, BanKey, Retract, Rollback, Seal, TakeOver
from spikemesh.swarm.node.events import DecisionsLost
from spikemesh.swarm.node.sealer import MIN_INTERVAL_S
from tests.support.sealing import get_visible
from tests.support.sim.fixtures import ADMIN_KEY, peer_id
from tests.swarm.node.mesh import Mesh, each_backend, run_in_mesh

LARGE_TAIL = 30
"""Enough updates to make the admin's node seal them."""


@each_backend
def test_updates_from_the_admins_absence_are_sealed_in_causal_order(backend: str) -> None:
    """Two members take turns, so each update builds on the previous one. The admin's node gets them in any order."""

    async def scenario(mesh: Mesh) -> None:
        await mesh.join(1)
        await mesh.join(2)
        ids = []
        for turn in range(10):
            ids += [record.id for record in await mesh.publish(1 + turn % 2, 10)]
            await mesh.settle(len(ids))
        admin = await mesh.join(0)
        assert [*admin.ledger.records.tail] != ids
        await mesh.wait_until(lambda: not admin.ledger.records.tail, timeout_s=60)
        assert [record.id for record in admin.ledger.manifest.history] == ids
        await mesh.decide(Rollback(ids[45]))
        await mesh.settle(45)
        assert [*get_visible(admin.ledger.records)] == ids[:45]

    run_in_mesh(backend, scenario)


def test_automatic_manifests_are_rate_limited() -> None:
    async def scenario(mesh: Mesh) -> None:
        admin = await mesh.join(0)
        await mesh.publish(0, 3)
        await mesh.clock.sleep(10 * MIN_INTERVAL_S)
        assert admin.ledger.manifest.body.revision == 0
        for _ in range(10):
            await mesh.publish(0, LARGE_TAIL)
            await mesh.clock.sleep(MIN_INTERVAL_S / 4)
        assert 2 <= admin.ledger.manifest.body.revision <= 3

    run_in_mesh("gossip", scenario)


@each_backend
def test_second_machine_seals_only_after_it_takes_over(backend: str) -> None:
    async def scenario(mesh: Mesh) -> None:
        second, _ = await mesh.join(5, has_admin_key=True), await mesh.join(1)
        await mesh.publish(1, LARGE_TAIL)
        await mesh.clock.sleep(6 * MIN_INTERVAL_S)
        assert second.ledger.manifest.body.revision == 0 and second.role == "member"
        await mesh.decide(TakeOver(second.id), 5)
        await mesh.publish(1, LARGE_TAIL)
        await mesh.wait_until(lambda: len(get_visible(second.ledger.manifest)) == 2 * LARGE_TAIL, timeout_s=60)
        await mesh.settle()
        await mesh.leave(5)
        first = await mesh.join(0)
        await mesh.publish(1, LARGE_TAIL)
        await mesh.clock.sleep(6 * MIN_INTERVAL_S)
        await mesh.settle(3 * LARGE_TAIL)
        assert (first.role, second.role) == (
            "member",
            "admin",
        ) and first.ledger.manifest.rank == second.ledger.manifest.rank
        assert not mesh.find_events(0, DecisionsLost) and not mesh.find_events(5, DecisionsLost)

    run_in_mesh(backend, scenario)


@each_backend
def test_decisions_on_an_outdated_copy_are_reported_as_lost_and_can_be_repeated(backend: str) -> None:
    async def scenario(mesh: Mesh) -> None:
        await mesh.join(0)
        await mesh.join(5, has_admin_key=True)
        records = await mesh.publish(0, 4)
        await mesh.settle(4)
        await mesh.stop(5)
        await mesh.publish(0, 6)
        await mesh.decide(Seal())

        await mesh.join(5, has_admin_key=True, is_connected=False)
        await mesh.publish(5)
        invite = AddInvite("ada", ADMIN_KEY.derive_invite("ada").id)
        decisions = invite, BanKey(peer_id(7)), TakeOver(peer_id(5)), Retract((records[0].id,))
        for decision in decisions:
            await mesh.decide(decision, 5)
        await mesh.stop(5)
        await mesh.clock.sleep(3.0)
        await mesh.join(5, has_admin_key=True)
        await mesh.settle(11)  # The update that only the losing manifest had sealed counts as well.
        (lost,) = mesh.find_events(5, DecisionsLost)
        assert lost.decisions == (
            "the creation of invite ada",
            f"the ban of key {peer_id(7).hex()[:10]}",
            f"the take-over by node {peer_id(5).hex()[:10]}",
            f"the retraction of update {records[0].id.hex()[:10]}",
        )
        for decision in decisions:
            await mesh.decide(decision, 5)
        await mesh.settle(10)
        assert peer_id(7) in mesh.nodes[0].ledger.roster.banned and not mesh.find_events(0, DecisionsLost)

    run_in_mesh(backend, scenario)


@each_backend
def test_lost_rollback_is_reported_and_its_updates_count_again(backend: str) -> None:
    async def scenario(mesh: Mesh) -> None:
        await mesh.join(0)
        await mesh.join(5, has_admin_key=True)
        records = await mesh.publish(0, 4)
        await mesh.settle(4)
        await mesh.stop(0)
        await mesh.decide(Rollback(records[2].id), 5)
        await mesh.join(1)
        await mesh.settle(2)
        await mesh.join(0, is_connected=False)
        await mesh.publish(0, 2)
        await mesh.decide(Seal())
        await mesh.stop(0)
        await mesh.join(0)
        await mesh.settle(6)
        (lost,) = mesh.find_events(5, DecisionsLost)
        assert lost.decisions == (f"the rollback to before update {records[2].id.hex()[:10]}",)

    run_in_mesh(backend, scenario)
