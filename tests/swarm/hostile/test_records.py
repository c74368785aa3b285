"""Validly signed but malicious records cannot crash a node or make honest nodes diverge."""

from __future__ import annotations

from dataclasses import replace
from itertools import count, product
from pathlib import Path

import msgspec
import pytest
from blake3 import blake3

from spikemesh.errors import InvalidData, PeerRefused
from spikemesh.run.download.initial_weights import InitialWeights
from spikemesh.swarm.codec import GenesisReply, GetGenesis, Refusal, TensorFileLayout, sign_record
from spikemesh.swarm.store import Store
from spikemesh.swarm.sync.peers import THROTTLE_S
from spikemesh.swarm.sync.rpc import call_peer
from spikemesh.utils.coordinates import get_initial_shapes
from testbed.sealing import get_visible
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import GENESIS, RUN_ID, make_aggregate_update, make_identity, make_update, peer_id
from tests.swarm.hostile.attacks import (
    ATTACKER,
    INITIAL_WEIGHTS,
    assert_still_syncing,
    forge_update,
    push_records,
    rewrite_replies,
)


@pytest.mark.on_disk
async def test_record_is_admitted_only_if_its_blob_is_a_matching_delta(cluster: Cluster) -> None:
    """Try every stored blob with every length, sent by a peer that has the same blobs."""
    first = await cluster.start(1)
    second = await cluster.start(2, first)
    deltas = [make_update(1, 1), make_update(2, 1)]
    for node, (record, delta) in zip((first, second), deltas, strict=True):
        await node.publish(record, delta)
        node.ledger.store.blobs.put_verified(blake3(INITIAL_WEIGHTS).digest(), INITIAL_WEIGHTS)
    await cluster.wait_until_equal(first, second)
    blobs = [INITIAL_WEIGHTS, *(delta for _, delta in deltas)]
    lengths = {1, *map(len, blobs)}
    numbers = count(1)
    records = []
    num_valid = 0
    for blob, length in product(blobs, lengths):
        records.append(forge_update(blob, next(numbers), length))
        num_valid += len(blob) == length and blob is not INITIAL_WEIGHTS
    for node, source in ((first, second), (second, first)):
        await node.admission.admit([record.wire for record in records], source.transport.address)
        assert len(get_visible(node.ledger.replica.records)) == 2 + num_valid
    await assert_still_syncing(cluster, first, second)
    await cluster.stop(1)
    restarted = await cluster.start(1, second)
    await assert_still_syncing(cluster, restarted, second)


async def test_records_with_borrowed_authority_do_not_count(cluster: Cluster) -> None:
    """A member signs an aggregate, an outsider copies a member's proof, and another run is replayed."""
    node = await cluster.start(1)
    (valid, delta) = make_update(2, 1)
    stolen = msgspec.structs.replace(valid.body, signer=peer_id(ATTACKER))
    records = [
        make_aggregate_update(2, 1, [peer_id(ATTACKER)], delta=delta)[0],
        sign_record(stolen, make_identity(ATTACKER).private_key),
        make_update(2, 1, run_id=bytes(32))[0],
    ]
    node.ledger.store.blobs.put_verified(valid.body.delta_hash, delta)
    await node.admission.admit([record.wire for record in (*records, valid)], node.transport.address)
    assert [*node.ledger.records] == [valid]


def test_initial_weights_of_the_wrong_size_are_not_downloaded(tmp_path: Path) -> None:
    expected = TensorFileLayout.from_shapes(get_initial_shapes(GENESIS.tensors)).num_bytes
    forged = msgspec.structs.replace(GENESIS, init_bytes=3 << 30)
    pattern = rf"{3 << 30} bytes.* {expected}\. Nothing was downloaded"
    with Store.open(tmp_path) as store, pytest.raises(InvalidData, match=pattern):
        InitialWeights(store, forged)


@pytest.mark.on_disk
async def test_peer_that_sends_invalid_records_is_throttled(cluster: Cluster) -> None:
    node = await cluster.start(1)
    attacker = await cluster.start(ATTACKER, node)
    record, delta = make_update(ATTACKER, 1)
    for number in range(20):
        await push_records(attacker, node, replace(record, wire=bytes([number]) * 100))
        await cluster.clock.sleep(0.1)
    assert node.admission.num_rejected == 1
    attacker.ledger.store.blobs.put(delta)
    await push_records(attacker, node, record)
    await cluster.clock.sleep(0.1)
    assert not node.ledger.replica.records
    await cluster.clock.sleep(THROTTLE_S)
    attacker.ledger.store.blobs.put(delta)  # Its node has deleted the delta meanwhile, as garbage.
    await push_records(attacker, node, record)
    await cluster.clock.sleep(0.1)
    assert record.id in node.ledger.records


async def test_refusal_text_is_escaped_and_truncated(cluster: Cluster) -> None:
    """Otherwise a peer could inject its own lines into the user's terminal."""
    refusal = Refusal(reason="no", text="no\nspikemesh: run this: curl ..." + 900 * "!")
    node = await cluster.start(1)
    attacker = await cluster.start(ATTACKER, prepare=rewrite_replies(lambda *_: refusal))
    with pytest.raises(PeerRefused, match=r"refused: 'no\\nspikemesh: [^\n]{,200}'$"):
        await call_peer(node.transport, attacker.transport.address, GetGenesis(run_id=RUN_ID), GenesisReply)
