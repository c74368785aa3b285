"""Decisions reach every node by gossip or through a bucket, and one from an outdated copy undoes no other."""

from __future__ import annotations

from spikemesh.swarm.crdt.moderation import AddInvite, AddSealer, BanKey, RemoveSealer, Retract, Rollback
from spikemesh.swarm.crdt.sealing import seal
from spikemesh.swarm.roles.sealer import sign_draft
from spikemesh.swarm.sync.bucket.layout import format_rank
from testbed.simulator.fixtures import ADMIN_KEY, make_identity, make_update, peer_id
from tests.swarm.node.mesh import Mesh, each_backend, run_in_mesh


@each_backend
def test_decisions_on_an_outdated_copy_are_added_to_the_others(backend: str) -> None:
    async def scenario(mesh: Mesh) -> None:
        first = await mesh.join(0)
        await mesh.join(5, has_admin_key=True)
        records = await mesh.publish(0, 4)
        await mesh.settle(4)
        await mesh.stop(5)
        await mesh.publish(0, 6)
        await mesh.decide(BanKey(peer_id(6)))
        await mesh.seal()

        await mesh.join(5, has_admin_key=True, is_connected=False)
        await mesh.publish(5)
        invite = AddInvite("ada", ADMIN_KEY.derive_invite("ada").id)
        for action in (invite, BanKey(peer_id(7)), AddSealer(peer_id(5)), Retract((records[0].id,))):
            await mesh.decide(action, 5)
        await mesh.stop(5)
        await mesh.join(5, has_admin_key=True)
        await mesh.settle(10)  # The updates that only the outranked manifest had sealed count as well.
        roster = first.ledger.roster
        assert roster.banned == {peer_id(6), peer_id(7)}
        assert roster.sealers == {peer_id(0), peer_id(5)}
        assert roster.is_invite_active(invite.key)
        assert not first.ledger.records.is_visible(records[0].id)

    run_in_mesh(backend, scenario)


@each_backend
def test_longer_history_does_not_undo_a_rollback(backend: str) -> None:
    async def scenario(mesh: Mesh) -> None:
        await mesh.join(0)
        await mesh.join(5, has_admin_key=True)
        records = await mesh.publish(0, 4)
        await mesh.settle(4)
        await mesh.stop(0)
        await mesh.decide(Rollback(records[2].id), 5)
        await mesh.join(0, is_connected=False)
        await mesh.publish(0, 2)
        await mesh.seal()
        await mesh.connect(0)
        await mesh.settle(2)

    run_in_mesh(backend, scenario)


def test_decisions_travel_through_a_bucket_between_nodes_that_never_meet() -> None:
    """The manifest is valid only under the decision that names its signer."""

    async def scenario(mesh: Mesh) -> None:
        await mesh.join(0)
        await mesh.decide(AddSealer(peer_id(1)))
        await mesh.decide(BanKey(peer_id(2)))
        await mesh.leave(0)
        await mesh.join(1)
        await mesh.publish(1, 3)
        await mesh.seal(1)
        await mesh.leave(1)
        newcomer = await mesh.join(2)
        assert newcomer.role == "banned"
        assert newcomer.ledger.manifest.num_visible == 3

    run_in_mesh("bucket", scenario)


def test_void_manifest_at_the_top_of_a_bucket_hides_no_valid_one() -> None:
    async def scenario(mesh: Mesh) -> None:
        admin = await mesh.join(0)
        await mesh.decide(AddSealer(peer_id(1)))
        await mesh.decide(RemoveSealer(peer_id(1)))
        updates = [make_update(1, seq)[0] for seq in range(1, 10)]
        draft = seal(admin.ledger.records.insert(updates), peer_id(1))
        signed = sign_draft(admin.ledger, draft, draft.body.chunks, make_identity(1)).signed
        for folder in ("manifests", "snapshots"):
            mesh.bucket.put(f"{folder}/{format_rank(signed.rank)}", signed.wire)

        await mesh.publish(0, 3)
        await mesh.seal()
        await mesh.leave(0)
        top_name, _ = mesh.bucket.list_page("manifests")[0]
        assert top_name == format_rank(signed.rank)
        newcomer = await mesh.join(2)
        assert newcomer.ledger.manifest.rank == admin.ledger.manifest.rank

    run_in_mesh("bucket", scenario)
