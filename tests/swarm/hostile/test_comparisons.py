"""A peer cannot draw out a comparison to make a node send its records again and again."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from spikemesh.swarm.codec import decode_message, encode_message
from spikemesh.swarm.crdt import SyncMessage
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import make_update
from tests.swarm.hostile.attacks import ATTACKER, agree_with

UPDATES = [make_update(1, seq) for seq in range(1, 6)]


@pytest.mark.parametrize(
    "fields",
    [{"id_lists": {"": ()}}, {"fingerprints": {"": bytes(16)}}, {"wanted": tuple(r.id for r, _ in UPDATES)}],
    ids=lambda fields: next(iter(fields)),
)
async def test_repeating_a_question_does_not_prolong_a_comparison(cluster: Cluster, fields: dict[str, Any]) -> None:
    node = await cluster.start(1)
    for record, delta in UPDATES:
        await node.publish(record, delta)
    attacker = await cluster.start(ATTACKER, node)
    requests = list[SyncMessage]()
    serve = attacker.handler

    async def answer(peer_id: bytes, request: bytes) -> bytes:
        message = decode_message(request)
        if not isinstance(message, SyncMessage):
            return await serve(peer_id, request)
        requests.append(message)
        return encode_message(replace(agree_with(message), set_digest=bytes(32), **fields))

    attacker.handler = answer  # type: ignore[assignment]
    peer = node.peers.get(attacker.id)
    assert peer is not None
    await node.gossip.exchange(peer)
    assert 1 <= len(requests) <= 2
