"""Peers cannot make a node's memory grow without bound. docs/design/limits.md lists the limits."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from spikemesh.swarm.codec import Hello, PeerInfo, Refusal, decode_message, encode_message
from spikemesh.swarm.crdt import make_push
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync import admission
from spikemesh.swarm.sync import downloader as transfer
from spikemesh.swarm.sync.catch_up import MAX_CANDIDATES, MAX_SOURCES
from spikemesh.swarm.sync.downloader import MAX_OTHER_SOURCES
from spikemesh.swarm.sync.gossip import MAX_ADMISSIONS, MAX_INBOX
from spikemesh.swarm.sync.peers import MAX_PEERS
from spikemesh.swarm.transport import PeerAddress
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import RUN_ID, make_identity, make_proof, make_update
from tests.swarm.hostile.attacks import delay_replies


async def test_full_inbox_refuses_records_until_it_drains(cluster: Cluster) -> None:
    node = await cluster.start(1)
    sender = await cluster.start(2, node)
    cluster.network.link = lambda source, *_: None if source == sender.id else 0.01  # No delta arrives.

    async def push(seq: int) -> bool:
        record, _ = make_update(2, seq)
        message = make_push(sender.ledger.replica, [record])
        reply = decode_message(await node.handler(sender.id, encode_message(message)))
        await cluster.clock.sleep(0.001)
        return not (isinstance(reply, Refusal) and reply.reason == "busy")

    accepted = [await push(seq) for seq in range(1, 80)]
    # A third of the permits is reserved for the other class of peers.
    inbox_permits, admission_permits = (number - number // 3 for number in (MAX_INBOX, MAX_ADMISSIONS))
    assert all(accepted[:inbox_permits]) and not any(accepted[inbox_permits + admission_permits + 1 :])
    await cluster.clock.sleep(600.0)
    assert await push(100)


async def test_rejection_cache_is_bounded(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "MAX_REJECTED", 4)

    async def count_rejections(node: Node, garbage: list[bytes]) -> int:
        before = node.admission.num_rejected
        await node.admission.admit(garbage, node.transport.address)
        return node.admission.num_rejected - before

    node = await cluster.start(1)
    garbage = [bytes([number]) * 50 for number in range(10)]
    assert await count_rejections(node, garbage) == 10
    assert await count_rejections(node, garbage[-4:]) == 0
    assert await count_rejections(node, garbage[:3]) == 3


@pytest.mark.on_disk
async def test_missing_deltas_are_bounded(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "MAX_MISSING_DELTAS", 3)
    node = await cluster.start(1)
    pairs = [make_update(signer, 1) for signer in range(20, 26)]
    for record, _ in pairs:
        await node.admission.admit([record.wire], node.transport.address)
    assert [*node.admission.missing_deltas.values()] == [record.body.signer for record, _ in pairs[-3:]]
    node.ledger.store.blobs.put(pairs[-1][1])
    await node.admission.admit([pairs[-1][0].wire], node.transport.address)
    assert len(node.admission.missing_deltas) == 2
    assert pairs[-1][0].id in node.ledger.records and node.admission.num_rejected == 0


@pytest.mark.long
@pytest.mark.on_disk
async def test_slow_peer_set_is_bounded(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A set that is over the limit is cleared before the next download, which adds only a few peers."""
    monkeypatch.setattr(transfer, "MAX_SLOW_PEERS", 1)
    node = await cluster.start(1)
    slow_nodes = [await cluster.start(number, node, prepare=delay_replies(5)) for number in range(2, 12)]
    for peer in slow_nodes:
        record, delta = make_update(20, 1 + slow_nodes.index(peer))
        for holder in slow_nodes:
            holder.ledger.store.blobs.put(delta)
        await node.admission.admit([record.wire], peer.transport.address)
        assert 0 < len(node.context.downloader.downlink.slow_peers) <= 1 + MAX_OTHER_SOURCES + 1


async def test_diverged_set_is_bounded_by_the_peer_table(cluster: Cluster) -> None:
    """Many fake identities report a different accumulator and then leave."""
    node = await cluster.start(1)
    for number in range(MAX_PEERS + 20):
        key = make_identity(100 + number).id
        forged = replace(make_push(node.ledger.replica), accumulator_digest=bytes(32))
        for message in (Hello(run_id=RUN_ID, address=PeerInfo(id=key), proof=make_proof(100 + number)), forged):
            await node.handler(key, encode_message(message))
        assert key in node.gossip.diverged
        node.peers.record_failure(key)
    assert len(node.gossip.diverged) <= MAX_PEERS


async def test_offered_manifests_and_their_sources_are_bounded(cluster: Cluster) -> None:
    admin = await cluster.start(0)
    node = await cluster.start(1)
    manifests = []
    for seq in range(1, 2 * MAX_CANDIDATES + 1):
        await admin.publish(*make_update(0, seq))
        await admin.sealer.seal()
        manifests.append(admin.ledger.manifest.signed)
    for digest in manifests[-1].blobs:  # None of the sources exists.
        node.ledger.store.blobs.put_verified(digest, admin.ledger.store.blobs.get(digest))
    for signed in manifests:
        for number in range(2 * MAX_SOURCES):
            node.catch_up.offer(signed, PeerAddress(id=make_identity(100 + number).id))
    assert [len(sources) for _, sources in node.catch_up._candidates.values()] == [MAX_SOURCES] * MAX_CANDIDATES
    await node.catch_up.wait_until_idle()
    assert node.ledger.manifest.rank == manifests[-1].rank
