"""A removed sealer cannot affect the model, however long the histories that it signs."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from spikemesh.swarm.crdt import Replica
from spikemesh.swarm.crdt.moderation import AddSealer, RemoveSealer
from spikemesh.swarm.sync.bucket.manifests import MAX_MANIFEST_READS
from testbed.sealing import get_visible
from testbed.simulator.fixtures import INVITE, describe_aggregate, make_identity, peer_id
from testbed.simulator.forgery import Forgery, forge_manifest, read_sum
from testbed.simulator.guests import PUBLIC_GENESIS
from tests.swarm.hostile.runs import FIRST_KEY, NEWCOMER, Attacker, Run
from tests.swarm.node.mesh import each_backend

SEALER = make_identity(FIRST_KEY)
NUM_PADDING = 40

pytestmark = each_backend


def forge_seal(attacker: Attacker, replica: Replica, num_padding: int = NUM_PADDING) -> Forgery:
    """Seal `replica` and some updates of the sealer's own, with a wrong sum."""
    padding = [attacker.sign(0, seq) for seq in range(1, 1 + num_padding)]
    template = replace(replica.records.manifest.body, signer=SEALER.id)
    return forge_manifest(template, [*replica.records, *padding], read_sum(replica) + 1, SEALER)


async def start_with_sealer(run: Run) -> Attacker:
    await run.start(0)
    await run.start(1)
    await run.decide(AddSealer(SEALER.id))
    await run.train()
    return Attacker(run, INVITE)


async def test_current_sealers_forgery_is_adopted_and_reported(run: Run) -> None:
    """This also shows that only the removal stops the forgeries in the next test."""
    attacker = await start_with_sealer(run)
    forgery = forge_seal(attacker, run.admin.ledger.replica, num_padding=0)
    await attacker.offer(0, forgery, list(run.nodes.values()))
    ledgers = [node.ledger for node in run.nodes.values()]
    await run.cluster.wait_until(lambda: all(ledger.sum_check.wrong for ledger in ledgers), timeout_s=10)
    for ledger in ledgers:
        assert ledger.manifest.signed.id == forgery.signed.id
        assert ledger.sum_check.wrong is not None
        assert ledger.sum_check.wrong.signer == SEALER.id


@pytest.mark.long
@pytest.mark.parametrize("reset", ["old", "new"])
@pytest.mark.genesis(PUBLIC_GENESIS)
async def test_removed_sealer_has_no_effect_on_members_or_newcomers(run: Run, reset: str) -> None:
    """It signs more manifests than a node reads in one poll of a bucket, and an aggregate."""
    attacker = await start_with_sealer(run)
    before = run.admin.ledger.replica
    await run.decide(RemoveSealer(SEALER.id))
    replica = before if reset == "old" else run.admin.ledger.replica
    for key in range(MAX_MANIFEST_READS + 2):
        await attacker.offer(key, forge_seal(attacker, replica), list(run.nodes.values()))
    attacker.invite = None
    await attacker.publish([attacker.sign(0, **describe_aggregate([peer_id(FIRST_KEY + 1)]))])

    await run.train()
    await run.seal()
    await run.start(NEWCOMER)
    await run.converge()
    for node in run.nodes.values():
        assert get_visible(node.ledger.records).keys() == run.honest_ids
        assert node.ledger.sum_check.wrong is None
        run.assert_exact_sum(node)
