"""A member or a sealer that stalls can hold up neither a node's start, nor its exit, nor the admin's commands."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from spikemesh.run.admin.execution import URGENT_SYNC_TIMEOUT_S, Command, execute
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.codec import decode_message
from spikemesh.swarm.crdt import SyncMessage
from spikemesh.swarm.crdt.moderation import AddSealer, RemoveSealer
from spikemesh.swarm.node import EXCHANGE_TIMEOUT_S, Node
from spikemesh.swarm.sync import catch_up
from spikemesh.swarm.sync.catch_up import STALL_S
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import make_update, peer_id
from tests.swarm.hostile.attacks import ATTACKER, delay_replies, keep_quiet


async def start_sealer(cluster: Cluster, admin: Node) -> Node:
    await admin.admin.apply(AddSealer(peer_id(ATTACKER)))
    return await cluster.start(ATTACKER, admin, prepare=keep_quiet)


def seal_and_withhold(sealer: Node) -> None:
    """Make a sealer answer each sync with a new manifest, and never deliver its data."""
    serve = sealer.handler

    async def answer(peer: bytes, request: bytes) -> bytes:
        if isinstance(decode_message(request), SyncMessage):
            await sealer.publish(*make_update(ATTACKER, len(sealer.ledger.records) + 1))
            await sealer.sealer.seal()
        return await serve(peer, request)

    sealer.handler = answer  # type: ignore[assignment]
    delay_replies(3600)(sealer)


async def test_node_starts_although_a_sealer_withholds_manifest_after_manifest(cluster: Cluster) -> None:
    sealer = await start_sealer(cluster, await cluster.start(0))
    await cluster.stop(0)
    seal_and_withhold(sealer)
    await asyncio.wait_for(cluster.start(1, sealer), 2 * STALL_S)


async def test_sealer_cannot_block_its_own_removal(cluster: Cluster, tmp_path: Path) -> None:
    admin = await cluster.start(0)
    sealer = await start_sealer(cluster, admin)
    seal_and_withhold(sealer)
    admin.context.has_started.clear()
    starting = asyncio.ensure_future(admin.bootstrap((sealer.transport.address,)))
    command = asyncio.ensure_future(execute(admin, RunFolder(tmp_path), Command(action=RemoveSealer(sealer.id))))
    await cluster.wait_until(lambda: sealer.id not in admin.ledger.roster.sealers, timeout_s=URGENT_SYNC_TIMEOUT_S + 1)
    assert (await command).is_behind
    await starting


async def test_removal_interrupts_the_download_of_the_removed_sealers_manifest(cluster: Cluster) -> None:
    admin = await cluster.start(0, prepare=keep_quiet)
    await admin.admin.apply(AddSealer(peer_id(1)))
    sealer = await start_sealer(cluster, admin)
    node = await cluster.start(1, admin, sealer, prepare=keep_quiet)
    await sealer.publish(*make_update(ATTACKER, 1))
    await sealer.sealer.seal()
    delay_replies(9)(sealer)
    node.catch_up.offer(sealer.ledger.manifest.signed, sealer.transport.address)
    await cluster.clock.sleep(1)
    for seq in (1, 2):  # Overtake that manifest, so that nothing refers to its page when it arrives.
        await node.publish(*make_update(1, seq))
    await node.sealer.seal()
    await cluster.wait_until(lambda: bool(node.ledger.find_strays()), timeout_s=10)
    await admin.admin.apply(RemoveSealer(sealer.id))
    node.ledger.add_decisions(admin.ledger.roster.signed)
    node.catch_up.offer(admin.ledger.manifest.signed, admin.transport.address)
    await cluster.wait_until(lambda: node.ledger.manifest.rank >= admin.ledger.manifest.rank, timeout_s=3)
    assert not node.ledger.find_strays()


async def test_starting_node_waits_for_a_long_download_that_makes_progress(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catch_up, "STALL_S", 1.0)
    monkeypatch.setattr(catch_up, "MIN_BYTES_PER_S", 1000)
    admin = await cluster.start(0, prepare=delay_replies(0.8))
    for seq in range(1, 30):
        await admin.publish(*make_update(0, seq))
    await admin.sealer.seal()
    node = await cluster.start(1, admin)
    assert node.ledger.records == admin.ledger.records


async def test_worker_finishes_although_a_member_draws_out_each_exchange(cluster: Cluster) -> None:
    member = await cluster.start(ATTACKER, prepare=keep_quiet)
    node = await cluster.start(1, member, prepare=keep_quiet)
    for seq in range(1, 40):
        await member.publish(*make_update(ATTACKER, seq))
    delay_replies(9)(member)
    await asyncio.wait_for(node.finish_training(wait_for_others=False), 3 * EXCHANGE_TIMEOUT_S)
