"""Gossiping nodes converge despite network faults, and never store invalid data."""

from __future__ import annotations

import asyncio
import dataclasses
import random
from pathlib import Path

import msgspec
import numpy as np
import pytest
from blake3 import blake3

from spikemesh.codec import Refusal, decode_message, encode_message, sign_record
from spikemesh.crdt import Accumulator, Delta, Replica, SyncMessage
from spikemesh.node import Node
from spikemesh.sim.fixtures import make_contribution, make_delta, make_identity, make_retraction
from tests.hostile.attacks import delay_replies
from tests.node.cluster import Cluster, get_digests, publish, run_in_cluster


def test_contribution_reaches_all_nodes_through_any_peer(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        third = await cluster.start(3, second)
        await publish(first, *make_contribution(1, 1))
        await publish(third, *make_contribution(3, 1))
        await cluster.wait_until(
            lambda: all(len(n.ledger.replica.records) == 2 for n in (first, second, third)), timeout_s=10
        )
        assert len({get_digests(node) for node in (first, second, third)}) == 1
        assert len(third.peers.addresses()) == 2

    run_in_cluster(tmp_path, scenario)


def test_nodes_converge_despite_loss_and_a_partition(tmp_path: Path) -> None:
    cut: set[frozenset[bytes]] = set()

    def link(sender: bytes, receiver: bytes, rng: random.Random) -> float | None:
        if frozenset((sender, receiver)) in cut or rng.random() < 0.2:
            return None
        return rng.uniform(0.01, 0.2)

    async def scenario(cluster: Cluster) -> None:
        nodes: list[Node] = []
        for number in range(1, 6):
            nodes.append(await cluster.start(number, *nodes[:2]))
        await cluster.wait_until(lambda: all(len(node.peers.addresses()) == 4 for node in nodes), timeout_s=600)
        cut.update(frozenset((a.id, b.id)) for a in nodes[:2] for b in nodes[2:])
        for number, node in enumerate(nodes, 1):
            await publish(node, *make_contribution(number, 1))
        await cluster.wait_until_equal(*nodes[:2], timeout_s=600)
        await cluster.wait_until_equal(*nodes[2:], timeout_s=600)
        assert get_digests(nodes[0]) != get_digests(nodes[2])
        cut.clear()
        await cluster.wait_until_equal(*nodes, timeout_s=600)
        assert len(nodes[0].ledger.replica.records.visible) == 5

    run_in_cluster(tmp_path, scenario, link=link, seed=3)


def test_restart_restores_the_replica(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        for seq in range(1, 21):  # More than SAVE_EVERY, so that the accumulator is saved once.
            await publish(first, *make_contribution(1, seq))
        await cluster.wait_until_equal(first, second)
        before = get_digests(second)
        await cluster.stop(2)
        await publish(first, *make_contribution(1, 21))
        restarted = await cluster.start(2, first)
        assert len(restarted.ledger.replica.records) >= 20
        await cluster.wait_until_equal(first, restarted)
        assert get_digests(restarted) != before
        await cluster.stop(2)
        alone = await cluster.start(2)
        assert get_digests(alone) == get_digests(first)

    run_in_cluster(tmp_path, scenario)


def test_joining_node_uses_an_attested_snapshot(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        for seq in range(1, 31):
            await publish(first, *make_contribution(1, seq))
        await cluster.wait_until_equal(first, second)
        joiner = await cluster.start(3, first)
        assert get_digests(joiner) == get_digests(first)
        assert joiner.catch_up.started_from_snapshot
        assert joiner.catch_up.num_attestations == 1
        assert joiner.admission.num_deltas_fetched == 0
        await cluster.stop(3)
        restarted = await cluster.start(3)
        assert get_digests(restarted) == get_digests(first)

    run_in_cluster(tmp_path, scenario)


def test_joining_node_downloads_little_more_than_one_snapshot(tmp_path: Path) -> None:
    """Before it can train, it downloads the records and the accumulator once, and none of the 200 deltas."""

    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        for seq in range(1, 201):
            await publish(first, *make_contribution(1, seq))
        await cluster.wait_until_equal(first, second)
        offer = first.context.snapshots.offer()
        snapshot_bytes = offer.records_bytes + 8 * 300
        history_bytes = sum(len(make_delta(1000 + seq)) for seq in range(1, 201))
        joiner = await cluster.start(3, first)  # This returns when the node is ready to train.
        assert get_digests(joiner) == get_digests(first)
        received = joiner.transport.statistics().wire_received_bytes
        assert snapshot_bytes < received < snapshot_bytes + 2048 < history_bytes
        assert joiner.admission.num_deltas_fetched == 0

    run_in_cluster(tmp_path, scenario)


def test_snapshot_is_merged_with_local_records(tmp_path: Path) -> None:
    """The merge must start from the snapshot even though it is the smaller side, as its deltas are missing."""

    async def scenario(cluster: Cluster) -> None:
        first, second = await cluster.start(1), await cluster.start(2)
        for seq in range(1, 4):
            await publish(first, *make_contribution(1, seq))
        for seq in range(1, 6):
            await publish(second, *make_contribution(2, seq))
        await second.admission.adopt(first.ledger.replica)
        for seq in range(1, 6):
            await publish(first, *make_contribution(2, seq))
        assert get_digests(second) == get_digests(first)
        assert not second.ledger.store.blobs.has(make_contribution(1, 1)[0].body.delta_hash)

    run_in_cluster(tmp_path, scenario)


def test_joining_node_keeps_syncing_with_a_slow_contact(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bootstrap times out before the sync ends. The contact never initiates, so the new node must retry."""

    def slow(node: Node) -> None:
        delay_replies(8)(node)
        node.gossip.run = asyncio.Event().wait  # type: ignore[method-assign, assignment]

    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1, prepare=slow)
        await publish(first, *make_contribution(1, 1))
        monkeypatch.setattr("spikemesh.node.node.CATCH_UP_TIMEOUT_S", 5.0)
        second = await cluster.start(2, first)
        assert get_digests(first) != get_digests(second)
        await cluster.wait_until_equal(first, second)

    run_in_cluster(tmp_path, scenario)


def test_retraction_is_exact_on_a_node_that_started_from_a_snapshot(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        records = []
        for seq in range(1, 13):
            record, delta = make_contribution(1, seq)
            records.append(record)
            await publish(first, record, delta)
        joiner = await cluster.start(2, first)  # It gets a snapshot, but no deltas.
        assert joiner.admission.num_deltas_fetched == 0
        await publish(first, make_retraction(1, 13, records[3]))
        await cluster.wait_until_equal(first, joiner)
        assert joiner.admission.num_deltas_fetched == 1
        reference = await cluster.start(9)
        for seq in (s for s in range(1, 13) if s != 4):
            await publish(reference, *make_contribution(1, seq))
        assert reference.ledger.replica.accumulator.digest == joiner.ledger.replica.accumulator.digest

    run_in_cluster(tmp_path, scenario)


def test_both_equivocated_contributions_are_excluded_everywhere(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        empty = get_digests(first)[1]
        await publish(first, *make_contribution(3, 1))
        await cluster.wait_until_equal(first, second)
        third = await cluster.start(4)
        await publish(third, *make_contribution(3, 1, delta=make_delta(99)))
        await third.bootstrap((first.transport.address,))
        await cluster.wait_until(
            lambda: all(n.ledger.replica.records.equivocations for n in (first, second, third)), timeout_s=30
        )
        await cluster.wait_until_equal(first, second, third)
        assert get_digests(first)[1] == empty

    run_in_cluster(tmp_path, scenario)


def test_diverged_accumulator_is_detected(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        third = await cluster.start(3, first)
        await publish(first, *make_contribution(1, 1))
        await cluster.wait_until_equal(first, second, third)
        good = second.ledger.replica
        bad_memory = good.accumulator.accumulate([(Delta(300, np.array([7]), np.array([1], np.int32)), 1)])
        second.ledger.replica = Replica(good.records, bad_memory)
        await cluster.wait_until(
            lambda: second.id in first.gossip.diverged and second.id in third.gossip.diverged, timeout_s=60
        )
        await publish(first, *make_contribution(1, 2))
        await cluster.wait_until_equal(first, third)
        assert not first.gossip.diverged - {second.id}

    run_in_cluster(tmp_path, scenario)


def test_contradicted_snapshot_is_rejected(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        for seq in range(1, 11):
            await publish(first, *make_contribution(1, seq))
        await cluster.wait_until_equal(first, second)
        replica = second.ledger.replica
        second.ledger.replica = Replica(replica.records, Accumulator.zero(300))
        third = await cluster.start(3, second)
        assert not third.catch_up.started_from_snapshot
        await cluster.wait_until_equal(first, third)  # It accumulates the deltas itself.

    run_in_cluster(tmp_path, scenario)


def test_invalid_records_are_rejected_only_once(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        node = await cluster.start(1)
        attacker = await cluster.start(2, node)
        before = get_digests(node)
        record, _ = make_contribution(2, 1)
        forged = dataclasses.replace(record, wire=record.wire[:-1] + bytes([record.wire[-1] ^ 1]))
        nonsense = b"not a delta at all"
        signed, _ = make_contribution(2, 2, delta=nonsense)
        attacker.ledger.store.blobs.put(nonsense)
        await node.admission.admit([forged.wire, signed.wire, b"", b"\xff" * 5000], attacker.transport.address)
        assert get_digests(node) == before
        assert node.admission.num_rejected == 4
        await node.admission.admit([signed.wire], attacker.transport.address)
        assert node.admission.num_rejected == 4
        assert not node.ledger.store.blobs.has(blake3(nonsense).digest())

    run_in_cluster(tmp_path, scenario)


def test_record_with_an_unavailable_delta_is_admitted_later(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        node = await cluster.start(1)
        other = await cluster.start(2, node)
        record, delta = make_contribution(2, 1)
        await node.admission.admit([record.wire], other.transport.address)
        assert len(node.ledger.replica.records) == 0 and node.admission.num_rejected == 0
        await publish(other, record, delta)
        await cluster.wait_until_equal(node, other)
        assert len(node.ledger.replica.records.visible) == 1

    run_in_cluster(tmp_path, scenario)


@pytest.mark.parametrize(
    "request_bytes", [b"", b"\x80", b"\xc1", b"\x00" * 100, encode_message(Refusal(reason="x", text="y"))]
)
def test_malformed_request_gets_a_refusal(tmp_path: Path, request_bytes: bytes) -> None:
    async def scenario(cluster: Cluster) -> None:
        node = await cluster.start(1)
        reply = decode_message(await node.handler(make_identity(7).id, request_bytes))
        assert isinstance(reply, Refusal)

    run_in_cluster(tmp_path, scenario)


def test_unknown_peer_must_greet_before_syncing(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        node = await cluster.start(1)
        message = SyncMessage(set_digest=bytes(32), accumulator_digest=bytes(32))
        reply = decode_message(await node.handler(make_identity(7).id, encode_message(message)))
        assert isinstance(reply, Refusal) and reply.reason == "unknown peer"

    run_in_cluster(tmp_path, scenario)


def test_record_for_another_run_is_rejected(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        node = await cluster.start(1)
        other = await cluster.start(2, node)
        record, _ = make_contribution(2, 1)
        body = msgspec.structs.replace(record.body, run_id=bytes(32))
        foreign = sign_record(body, make_identity(2).private_key)
        await node.admission.admit([foreign.wire], other.transport.address)
        assert node.admission.num_rejected == 1

    run_in_cluster(tmp_path, scenario)


def test_retraction_downloads_a_corrupt_delta_again(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        record, delta = make_contribution(1, 1)
        await publish(first, record, delta)
        await cluster.wait_until_equal(first, second)
        empty = Accumulator.zero(300).digest
        name = blake3(delta).hexdigest()
        (tmp_path / "node-2" / "blobs" / name[:2] / name).write_bytes(b"rotten")
        await publish(first, make_retraction(1, 2, record))
        await cluster.wait_until_equal(first, second)
        assert second.ledger.replica.accumulator.digest == empty

    run_in_cluster(tmp_path, scenario)
