"""Gossiping nodes converge despite network faults, and never store invalid data."""

from __future__ import annotations

import asyncio
import dataclasses
import random
from pathlib import Path

import msgspec
import pytest
from blake3 import blake3

from spikemesh.swarm.codec import Refusal, decode_message, encode_message, sign_record
from spikemesh.swarm.crdt import make_push
from spikemesh.swarm.node import Node
from testbed.sealing import get_visible
from testbed.simulator.cluster import Cluster, get_digests, run_in_cluster
from testbed.simulator.fixtures import make_delta, make_identity, make_update
from tests.swarm.hostile.attacks import delay_replies


def test_update_reaches_all_nodes_through_any_peer(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        third = await cluster.start(3, second)
        await first.publish(*make_update(1, 1))
        await third.publish(*make_update(3, 1))
        await cluster.wait_until(lambda: all(len(n.ledger.records) == 2 for n in (first, second, third)), timeout_s=10)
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
            await node.publish(*make_update(number, 1))
        await cluster.wait_until_equal(*nodes[:2], timeout_s=600)
        await cluster.wait_until_equal(*nodes[2:], timeout_s=600)
        assert get_digests(nodes[0]) != get_digests(nodes[2])
        cut.clear()
        await cluster.wait_until_equal(*nodes, timeout_s=600)
        assert len(get_visible(nodes[0].ledger.records)) == 5

    run_in_cluster(tmp_path, scenario, link=link, seed=3)


def test_restart_restores_the_replica(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        for seq in range(1, 21):
            await first.publish(*make_update(1, seq))
        await cluster.wait_until_equal(first, second)
        before = get_digests(second)
        await cluster.stop(2)
        await first.publish(*make_update(1, 21))
        restarted = await cluster.start(2, first)
        assert len(restarted.ledger.records) >= 20
        await cluster.wait_until_equal(first, restarted)
        assert get_digests(restarted) != before
        await cluster.stop(2)
        alone = await cluster.start(2)
        assert get_digests(alone) == get_digests(first)

    run_in_cluster(tmp_path, scenario)


def test_joining_node_keeps_syncing_with_a_slow_contact(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bootstrap times out before the sync ends. The contact never initiates, so the new node must retry."""

    def slow(node: Node) -> None:
        delay_replies(8)(node)
        node.gossip.run = asyncio.Event().wait  # type: ignore[method-assign, assignment]

    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1, prepare=slow)
        await first.publish(*make_update(1, 1))
        monkeypatch.setattr("spikemesh.swarm.node.EXCHANGE_TIMEOUT_S", 5.0)
        second = await cluster.start(2, first)
        assert get_digests(first) != get_digests(second)
        await cluster.wait_until_equal(first, second)

    run_in_cluster(tmp_path, scenario)


def test_two_updates_with_one_sequence_number_both_count_everywhere(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        await first.publish(*make_update(3, 1))
        await cluster.wait_until_equal(first, second)
        third = await cluster.start(4)
        await third.publish(*make_update(3, 1, delta=make_delta(99)))
        await third.bootstrap((first.transport.address,))
        await cluster.wait_until_equal(first, second, third)
        assert first.ledger.records.num_visible == 2

    run_in_cluster(tmp_path, scenario)


def test_invalid_records_are_rejected_only_once(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        node = await cluster.start(1)
        attacker = await cluster.start(2, node)
        before = get_digests(node)
        record, _ = make_update(2, 1)
        forged = dataclasses.replace(record, wire=record.wire[:-1] + bytes([record.wire[-1] ^ 1]))
        nonsense = b"not a delta at all"
        signed, _ = make_update(2, 2, delta=nonsense)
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
        record, delta = make_update(2, 1)
        await node.admission.admit([record.wire], other.transport.address)
        assert len(node.ledger.records) == 0 and node.admission.num_rejected == 0
        await other.publish(record, delta)
        await cluster.wait_until_equal(node, other)
        assert len(get_visible(node.ledger.records)) == 1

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
        message = make_push(node.ledger.replica)
        reply = decode_message(await node.handler(make_identity(7).id, encode_message(message)))
        assert isinstance(reply, Refusal) and reply.reason == "unknown peer"

    run_in_cluster(tmp_path, scenario)


def test_record_for_another_run_is_rejected(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        node = await cluster.start(1)
        other = await cluster.start(2, node)
        record, _ = make_update(2, 1)
        body = msgspec.structs.replace(record.body, run_id=bytes(32))
        foreign = sign_record(body, make_identity(2).private_key)
        await node.admission.admit([foreign.wire], other.transport.address)
        assert node.admission.num_rejected == 1

    run_in_cluster(tmp_path, scenario)


def test_starting_node_waits_for_a_record_that_another_task_is_admitting(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        peer = await cluster.start(1)
        node = await cluster.start(2)
        record, delta = make_update(1, 1)
        await peer.publish(record, delta)

        class SlowSource:
            async def fetch_blob(self, digest: bytes, num_bytes: int) -> bytes:
                await cluster.clock.sleep(2.0)
                return delta

        admitting = asyncio.ensure_future(node.admission.admit([record.wire], SlowSource()))
        await node.bootstrap((peer.transport.address,))
        assert record.id in node.ledger.records
        await admitting

    run_in_cluster(tmp_path, scenario)
