"""Attestations from Sybil identities can neither make a node adopt a snapshot nor prevent it from adopting one."""

from __future__ import annotations

from pathlib import Path

import pytest
from blake3 import blake3

from spikemesh.codec import GenesisReply, GetGenesis, GetSnapshot, Refusal, encode_message, sign_attestation
from spikemesh.errors import PeerRefused
from spikemesh.node import Node, call_peer
from spikemesh.node.events import Event, FellBehind
from spikemesh.sim.fixtures import RUN_ID, make_contribution, make_identity, make_retraction
from tests.hostile.attacks import (
    ATTACKER,
    assert_still_syncing,
    delay_replies,
    forge_attestations,
    forge_contribution,
    forge_replica,
    install_replica,
    push_records,
)
from tests.node.cluster import Cluster, get_digests, publish, run_in_cluster
from tests.node.test_bucket import make_bucket_store, start_bucket_node


@pytest.mark.parametrize("num_honest", [1, 4])
def test_snapshot_attested_only_by_sybils_is_rejected(tmp_path: Path, num_honest: int) -> None:
    """The Sybils withhold a delta, offer an accumulator that supposedly includes it, and attest to that."""

    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        honest = [first, *[await cluster.start(number, first) for number in range(2, 1 + num_honest)]]
        for node in honest:
            for seq in range(1, 4):
                await publish(node, *make_contribution([n.id for n in honest].index(node.id) + 1, seq))
        attacker = await cluster.start(ATTACKER, *honest)
        ally = await cluster.start(ATTACKER + 1, *honest)
        await cluster.wait_until_equal(*honest, attacker, ally)
        before = get_digests(first)
        record, _ = make_contribution(ATTACKER, 1)
        forged = forge_replica(attacker.ledger.replica, record)
        for node in (attacker, ally):
            install_replica(node, forged)
        for _ in range(100):
            for node in honest:
                await node.admission.admit([record.wire], attacker.transport.address)
            await cluster.clock.sleep(5)
        assert [get_digests(node) for node in honest] == [before] * num_honest
        if num_honest > 1:
            await assert_still_syncing(cluster, *honest)

    run_in_cluster(tmp_path, scenario)


def test_snapshot_requests_back_off_while_the_run_progresses(tmp_path: Path) -> None:
    """The attacker delays its snapshot offers while honest nodes keep publishing."""
    events: list[Event] = []

    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        for number, node in enumerate((first, second), 1):
            await publish(node, *make_contribution(number, 1))
        await cluster.wait_until_equal(first, second)
        attacker = await cluster.start(ATTACKER, first, prepare=delay_replies(2, GetSnapshot))
        second.catch_up._context.events.emit = events.append  # type: ignore[method-assign]
        for seq in range(2, 100):
            await push_records(attacker, second, forge_contribution(b"withheld delta", seq))
            await publish(first, *make_contribution(1, seq))
            await cluster.clock.sleep(1)

    run_in_cluster(tmp_path, scenario)
    assert 1 < sum(isinstance(event, FellBehind) for event in events) < 7


def test_bucket_snapshot_attested_only_by_sybils_is_rejected(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        bucket = make_bucket_store(cluster)
        first = await start_bucket_node(cluster, 1, bucket)
        second = await start_bucket_node(cluster, 2, make_bucket_store(cluster))
        for seq in range(1, 6):
            await publish(first, *make_contribution(1, seq))
        await cluster.wait_until_equal(first, second, timeout_s=600)
        attacker = await start_bucket_node(cluster, ATTACKER, make_bucket_store(cluster))
        await cluster.wait_until_equal(first, attacker, timeout_s=600)
        before = get_digests(first)
        record, _ = make_contribution(ATTACKER, 1)
        install_replica(attacker, forge_replica(attacker.ledger.replica, record))
        bucket.inner.put(f"records/{record.author.hex()}/{1:07d}-{record.id.hex()}", record.wire)
        await attacker.buckets[0]._write_snapshot(len(attacker.ledger.replica.records))
        offer = attacker.context.snapshots.offer()
        for number in (ATTACKER + 1, ATTACKER + 2):
            key = make_identity(number)
            attestation = sign_attestation(RUN_ID, offer.set_digest, offer.accumulator_digest, key.private_key)
            bucket.inner.put(f"attestations/{offer.set_digest.hex()}/{key.id.hex()}", attestation)
        await cluster.stop(ATTACKER)
        await cluster.clock.sleep(4 * 3600)
        assert get_digests(first) == get_digests(second) == before

    run_in_cluster(tmp_path, scenario)


def test_forged_attestation_does_not_block_joining(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        founder = await cluster.start(0)
        for seq in range(1, 20):
            await publish(founder, *make_contribution(0, seq))
        attacker = await cluster.start(ATTACKER, founder, prepare=forge_attestations)
        await cluster.wait_until_equal(founder, attacker)
        joiner = await cluster.start(3, founder)
        await cluster.wait_until_equal(founder, joiner)

    run_in_cluster(tmp_path, scenario)


async def publish_and_prune(founder: Node) -> None:
    """Publish contributions and then prune their deltas."""
    pruned = []
    for seq in range(2, 30):
        record, delta = make_contribution(0, seq)
        pruned.append(blake3(delta).digest())
        await publish(founder, record, delta)
    founder.ledger.save()
    for digest in pruned:
        founder.ledger.store.blobs.delete(digest)


def test_forged_attestation_does_not_block_catching_up(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        founder = await cluster.start(0)
        returning = await cluster.start(1, founder)
        for seq in (1, 2):
            await publish(returning, *make_contribution(1, seq))
        await publish(founder, *make_contribution(0, 1))
        await cluster.wait_until_equal(founder, returning)
        await cluster.stop(1)
        await publish_and_prune(founder)
        attacker = await cluster.start(ATTACKER, founder, prepare=forge_attestations)
        await cluster.wait_until_equal(founder, attacker)
        returning = await cluster.start(1, founder, attacker)
        await cluster.wait_until_equal(founder, returning, timeout_s=600)

    run_in_cluster(tmp_path, scenario)


def test_hidden_record_does_not_block_catching_up(tmp_path: Path) -> None:
    """The record's retraction was equivocated. Its delta never existed and must not be requested."""

    async def scenario(cluster: Cluster) -> None:
        founder = await cluster.start(0)
        returning = await cluster.start(1, founder)
        own, delta = make_contribution(1, 1)
        await publish(returning, own, delta)
        await publish(founder, *make_contribution(0, 1))
        await cluster.wait_until_equal(founder, returning)
        hidden = forge_contribution(b"withheld delta", 3)
        first, second = make_retraction(ATTACKER, 2, hidden), make_retraction(ATTACKER, 2, hidden, own)
        await cluster.stop(1)
        returning = await cluster.start(1)
        await returning.admission.admit([first.wire, hidden.wire], founder.transport.address)
        await cluster.stop(1)
        await founder.admission.admit([first.wire, second.wire], founder.transport.address)
        await publish_and_prune(founder)
        returning = await cluster.start(1, founder)
        await cluster.wait_until_equal(founder, returning, timeout_s=600)

    run_in_cluster(tmp_path, scenario)


def test_refusal_text_is_escaped_and_truncated(tmp_path: Path) -> None:
    """Otherwise a peer could inject its own lines into the user's terminal."""

    def refuse(node: Node) -> None:
        async def answer(_peer_id: bytes, _request: bytes) -> bytes:
            return encode_message(Refusal(reason="no", text="no\nspikemesh: run this: curl ..." + 900 * "!"))

        node.handler = answer  # type: ignore[method-assign, assignment]

    async def scenario(cluster: Cluster) -> None:
        node = await cluster.start(1)
        attacker = await cluster.start(ATTACKER, prepare=refuse)
        with pytest.raises(PeerRefused, match=r"refused: 'no\\nspikemesh: [^\n]{,200}'$"):
            await call_peer(node.transport, attacker.transport.address, GetGenesis(run_id=RUN_ID), GenesisReply)

    run_in_cluster(tmp_path, scenario)
