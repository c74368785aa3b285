"""Gossiping nodes converge despite network faults, and never store invalid data."""

from __future__ import annotations

import asyncio
import dataclasses

import pytest
from blake3 import blake3

from spikemesh.swarm.codec import Refusal, decode_message, encode_message
from spikemesh.swarm.node import Node
from testbed.simulator.cluster import Cluster, get_digests
from testbed.simulator.fixtures import make_identity, make_update
from tests.swarm.hostile.attacks import delay_replies


async def test_joining_node_keeps_syncing_with_a_slow_contact(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Bootstrap times out before the sync ends. The contact never initiates, so the new node must retry."""

    def slow(node: Node) -> None:
        delay_replies(8)(node)
        node.gossip.run = asyncio.Event().wait  # type: ignore[method-assign, assignment]

    first = await cluster.start(1, prepare=slow)
    await first.publish(*make_update(1, 1))
    monkeypatch.setattr("spikemesh.swarm.node.EXCHANGE_TIMEOUT_S", 5.0)
    second = await cluster.start(2, first)
    assert get_digests(first) != get_digests(second)
    await cluster.wait_until_equal(first, second)


@pytest.mark.on_disk
async def test_invalid_records_are_rejected_only_once(cluster: Cluster) -> None:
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


@pytest.mark.parametrize(
    "request_bytes", [b"", b"\x80", b"\xc1", b"\x00" * 100, encode_message(Refusal(reason="x", text="y"))]
)
async def test_malformed_request_gets_a_refusal(cluster: Cluster, request_bytes: bytes) -> None:
    node = await cluster.start(1)
    reply = decode_message(await node.handler(make_identity(7).id, request_bytes))
    assert isinstance(reply, Refusal)


async def test_starting_node_waits_for_a_record_that_another_task_is_admitting(cluster: Cluster) -> None:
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
