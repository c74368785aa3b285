"""Only the admin key changes the roster, no old state undoes that, and false claims about it cost a node little."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from blake3 import blake3
from msgspec.structs import replace

from spikemesh.run.monitor.statistics import UnmetDecision
from spikemesh.run.monitor.unmet_decisions import find_unmet_decisions
from spikemesh.swarm.codec import Refusal, decode_message, encode_message
from spikemesh.swarm.codec.canonical import encode
from spikemesh.swarm.codec.decisions import DOMAIN, MAX_ROSTER_BYTES, count_roster_bytes
from spikemesh.swarm.codec.signatures import SIGNATURE_BYTES
from spikemesh.swarm.crdt import DecisionBody, SyncMessage, make_push
from spikemesh.swarm.crdt.moderation import BanKey
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.sync.bucket.decisions import MAX_UNUSABLE_READS
from spikemesh.swarm.sync.bucket.layout import Folder, name_by_hash
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import ADMIN_KEY, INVITE, RUN_ID, make_identity, make_update, peer_id
from tests.swarm.hostile.attacks import ATTACKER, agree_with, assert_still_syncing
from tests.swarm.hostile.runs import FIRST_KEY, Attacker, Run
from tests.swarm.node.mesh import Mesh, each_backend

PROMOTION = DecisionBody(run_id=RUN_ID, seq=1, num_updates=0, sealers=(peer_id(FIRST_KEY),))
"""What the attacker would like the admin to decide."""


def sign(body: DecisionBody, key: Identity) -> bytes:
    data = encode(body)
    return key.private_key.sign(DOMAIN + data) + data


def make_large_ban(seq: int, num_bytes: int) -> DecisionBody:
    key_bytes = len(encode(bytes(32)))
    return replace(PROMOTION, seq=seq, sealers=(), banned=(bytes(32),) * (num_bytes // key_bytes))


async def send_decision(run: Run, attacker: Attacker, key: int, wire: bytes) -> None:
    """Offer a decision to every node. Each needs its own key, because a node stops listening after an invalid one."""
    if run.bucket is not None:
        run.bucket.put(name_by_hash(Folder.DECISIONS, blake3(wire).digest()), wire)
        return
    for node in run.nodes.values():
        reply = await attacker.send(key, node, replace(make_push(node.ledger.replica), decisions=(wire,)))
        assert isinstance(reply, Refusal)
        assert reply.reason == "invalid"


@each_backend
async def test_forged_and_oversized_decisions_have_no_effect_and_do_not_hide_a_ban(run: Run) -> None:
    await run.start(0)
    await run.start(1)
    await run.decide(BanKey(peer_id(5)))
    (genuine,) = run.admin.ledger.roster.signed
    forgeries = [
        *(sign(PROMOTION, key) for key in (make_identity(FIRST_KEY), INVITE, make_identity(0))),
        genuine.wire[:SIGNATURE_BYTES] + encode(PROMOTION),
        sign(replace(PROMOTION, run_id=bytes(32)), ADMIN_KEY),
        sign(make_large_ban(1, MAX_ROSTER_BYTES), ADMIN_KEY),
        *(b"junk %d" % number for number in range(3 * MAX_UNUSABLE_READS)),
    ]
    attacker = Attacker(run, INVITE)
    for key, wire in enumerate(forgeries):
        await send_decision(run, attacker, key, wire)
    await run.decide(BanKey(peer_id(6)))
    await run.start(2)
    await run.train()
    for node in run.nodes.values():
        assert node.ledger.roster.banned == {peer_id(5), peer_id(6)}
        assert node.ledger.roster.sealers == {peer_id(0)}


@each_backend
async def test_roster_stays_within_its_limit_and_training_goes_on(run: Run) -> None:
    """Two copies of the admin key have each signed a decision, and the two do not fit together."""
    first, second = (sign(make_large_ban(seq, 2 * MAX_ROSTER_BYTES // 3), ADMIN_KEY) for seq in (1, 2))
    for number in range(2):
        node = await run.start(number)
        await node.admission.admit_decisions([first])
    await send_decision(run, Attacker(run, INVITE), 0, second)
    await run.train()
    for node in run.nodes.values():
        assert count_roster_bytes(node.ledger.roster) == len(first)


async def test_peer_that_always_claims_another_roster_gets_the_decisions_once_per_exchange(cluster: Cluster) -> None:
    requests = list[SyncMessage]()
    node = await cluster.start(0)
    member = await cluster.start(1, node)
    await node.admin.apply(BanKey(peer_id(5)))
    attacker = await cluster.start(ATTACKER, node)
    serve = attacker.handler

    async def answer(sender: bytes, request: bytes) -> bytes:
        message = decode_message(request)
        if not isinstance(message, SyncMessage):
            return await serve(sender, request)
        if sender == node.id:
            requests.append(message)
        return encode_message(replace(agree_with(message), roster_digest=blake3(b"%d" % len(requests)).digest()))

    await cluster.wait_until_equal(node, member, attacker)
    attacker.handler = answer  # type: ignore[assignment]
    peer = node.peers.get(attacker.id)
    assert peer is not None
    await node.gossip.exchange(peer)
    assert [len(request.decisions) for request in requests] == [0, 1]
    await assert_still_syncing(cluster, node, member)


@each_backend
@pytest.mark.parametrize("retract", [False, True])
@pytest.mark.on_disk
async def test_ban_survives_a_backup_that_trains_a_longer_history(mesh: Mesh, retract: bool, tmp_path: Path) -> None:
    """The admin returns to a folder from before the ban, and seals while the member is offline."""
    await mesh.join(0)
    await mesh.join(1)
    await mesh.join(ATTACKER)
    honest = await mesh.publish(1)
    (early,) = await mesh.publish(ATTACKER)
    await mesh.settle(2)
    await mesh.stop(ATTACKER)
    await mesh.stop(0)
    shutil.copytree(tmp_path / "node-0", tmp_path / "backup")

    await mesh.join(0)
    await mesh.decide(BanKey(peer_id(ATTACKER), retract))
    honest += await mesh.publish(0)
    await mesh.seal()
    await mesh.settle()
    await mesh.stop(0)
    await mesh.stop(1)

    stale = await mesh.join(0, folder="backup", is_connected=False)
    honest += await mesh.publish(0, 10)
    late, late_delta = make_update(ATTACKER, 2, clock=stale.ledger.records.next_clock)
    assert await stale.publish(late, late_delta)
    await mesh.seal()
    await mesh.join(1)
    await mesh.connect(0)
    await mesh.settle(len(honest) + (0 if retract else 2))

    for node in mesh.nodes.values():
        records = node.ledger.records
        assert all(records.is_visible(record.id) for record in honest)
        assert records.is_visible(early.id) != retract
        # A ban never invalidates a seal. But a retraction is a reset, which outranks any longer history.
        assert list(find_unmet_decisions(records)) == (
            []
            if retract
            else [UnmetDecision(finding="sealed_after_ban", key=peer_id(ATTACKER).hex(), update=late.id.hex())]
        )
        assert not await node.publish(*make_update(ATTACKER, 3))
        assert not await node.publish(*make_update(ATTACKER + 1, 1))
