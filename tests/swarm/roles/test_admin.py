"""Decisions reach every node through a bucket, and say which of its manifests count."""

from __future__ import annotations

from spikemesh.swarm.crdt.moderation import AddSealer, BanKey, RemoveSealer
from spikemesh.swarm.crdt.sealing import seal
from spikemesh.swarm.roles.sealer import sign_draft
from spikemesh.swarm.sync.bucket.layout import format_rank
from testbed.simulator.fixtures import make_identity, make_update, peer_id
from tests.swarm.node.mesh import Mesh, through_bucket


@through_bucket
async def test_decisions_travel_through_a_bucket_between_nodes_that_never_meet(mesh: Mesh) -> None:
    """The manifest is valid only under the decision that names its signer."""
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


@through_bucket
async def test_void_manifest_at_the_top_of_a_bucket_hides_no_valid_one(mesh: Mesh) -> None:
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
