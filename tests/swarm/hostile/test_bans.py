"""A banned member cannot keep a ban from arriving, and cannot keep what it published behind the admin's back."""

from __future__ import annotations

import asyncio

import pytest

from spikemesh.swarm.crdt.moderation import AddInvite, BanInvite, BanKey
from spikemesh.swarm.sync import downloader as transfer
from spikemesh.swarm.sync.catch_up import MAX_SOURCES
from testbed.sealing import get_visible
from testbed.simulator.fixtures import ADMIN_KEY, peer_id
from testbed.simulator.forgery import Forgery
from tests.swarm.hostile.runs import FIRST_KEY, Attacker, Run
from tests.swarm.node.mesh import each_backend

INVITE = ADMIN_KEY.derive_invite("attacker")


async def start_with_member(run: Run, num_keys: int) -> Attacker:
    """Start two honest nodes, and an attacker with its own invite who has published under `num_keys` keys."""
    await run.start(0)
    await run.start(1)
    await run.decide(AddInvite("attacker", INVITE.id))
    attacker = Attacker(run, INVITE)
    await attacker.publish([attacker.sign(key) for key in range(num_keys)])
    await run.cluster.wait_until(lambda: run.admin.ledger.records.num_visible == num_keys, timeout_s=10)
    await run.train()
    return attacker


@each_backend
@pytest.mark.parametrize("ban", [BanKey(peer_id(FIRST_KEY)), BanInvite("attacker")], ids=["key", "invite"])
async def test_ban_removes_updates_that_the_admin_had_not_received(run: Run, ban: BanKey | BanInvite) -> None:
    """The attacker keeps publishing, also with a fresh key, to a node that the ban has not reached yet."""
    attacker = await start_with_member(run, 1)
    earlier = get_visible(run.admin.ledger.records).keys()
    await run.stop(1)
    await run.decide(ban)
    isolated = await run.cluster.start(1)
    for record in (attacker.sign(key, 2) for key in range(2)):
        assert await isolated.publish(record, run.deltas[record.body.delta_hash])
    await run.cluster.stop(1)
    returned = await run.start(1)
    await run.converge()
    assert get_visible(returned.ledger.records).keys() == earlier
    run.assert_exact_sum(returned)


async def test_banned_keys_cannot_displace_the_honest_sources_of_their_ban(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They offer the manifest of their retraction far more often than the admin does, and never deliver its history."""
    monkeypatch.setattr(transfer, "MAX_OTHER_SOURCES", 0)  # With enough keys, the random peers are the attacker's too.
    attacker = await start_with_member(run, MAX_SOURCES)
    victim = run.nodes[1]
    run.cluster.network.link = lambda sender, receiver, rng: 0.2 if sender == run.admin.id else 0.001
    ban = (await run.admin.admin.apply(BanInvite("attacker", retract=True))).after.manifest
    async with asyncio.timeout(15):
        while victim.ledger.manifest.rank < ban.rank:
            for key in range(MAX_SOURCES):
                await attacker.offer(key, Forgery(ban.signed, {}), [victim])
            await run.cluster.clock.sleep(0.02)
