"""Validly signed but malicious records cannot crash a node or make honest nodes diverge."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import count, permutations, product
from pathlib import Path

import msgspec
import pytest

from spikemesh.codec import TensorFileLayout
from spikemesh.coordinates import get_initial_shapes
from spikemesh.crdt import Record
from spikemesh.errors import InvalidData
from spikemesh.node import EventBus, SystemClock
from spikemesh.node.events import Event, ImportantFailure
from spikemesh.node.ledger import SAVE_EVERY
from spikemesh.node.peers import THROTTLE_S
from spikemesh.run.bootstrap import load_or_fetch_initial_weights
from spikemesh.sim.fixtures import GENESIS, make_contribution, make_retraction
from spikemesh.store import Store
from tests.hostile.attacks import (
    ATTACKER,
    INITIAL_WEIGHTS,
    assert_still_syncing,
    delay_replies,
    forge_contribution,
    push_records,
)
from tests.node.cluster import Cluster, get_digests, publish, run_in_cluster


def test_record_is_admitted_only_if_its_blob_is_a_matching_delta(tmp_path: Path) -> None:
    """Try every stored blob with every length, sent by a peer that has the same blobs."""

    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        deltas = [make_contribution(1, 1), make_contribution(2, 1)]
        for node, (record, delta) in zip((first, second), deltas, strict=True):
            await publish(node, record, delta)
            node.ledger.store.blobs.put(INITIAL_WEIGHTS)
        await cluster.wait_until_equal(first, second)
        blobs = [INITIAL_WEIGHTS, *(delta for _, delta in deltas)]
        lengths = {1, *map(len, blobs)}
        numbers = count(1)
        records, num_valid = [], 0
        for blob, length in product(blobs, lengths):
            records.append(forge_contribution(blob, next(numbers), length))
            num_valid += len(blob) == length and blob is not INITIAL_WEIGHTS
        for node, source in ((first, second), (second, first)):
            await node.admission.admit([record.wire for record in records], source.transport.address)
            assert len(node.ledger.replica.records.visible) == 2 + num_valid
        await assert_still_syncing(cluster, first, second)
        await cluster.stop(1)
        restarted = await cluster.start(1, second)
        await assert_still_syncing(cluster, restarted, second)

    run_in_cluster(tmp_path, scenario)


@pytest.mark.parametrize("order", [*permutations(range(4))])
def test_equivocated_retraction_does_not_revive_an_invalid_record(tmp_path: Path, order: tuple[int, ...]) -> None:
    """A contribution without a delta is retracted, and a second retraction reuses that sequence number.

    Two nodes receive these records in different orders.
    """

    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        value, delta = make_contribution(ATTACKER, 1)
        await publish(first, value, delta)
        await cluster.wait_until_equal(first, second)
        hidden = forge_contribution(b"withheld delta", 3)
        records = [
            hidden,
            make_retraction(ATTACKER, 2, value, hidden),
            make_retraction(ATTACKER, 2, hidden),
            forge_contribution(INITIAL_WEIGHTS, 1),
        ]
        for node in (first, second):
            node.ledger.store.blobs.put(INITIAL_WEIGHTS)
        for number in order:
            await second.admission.admit([records[number].wire], first.transport.address)
        await first.admission.admit([record.wire for record in records], second.transport.address)
        await assert_still_syncing(cluster, first, second)
        assert {body.author for body in first.ledger.replica.records.visible.values()} == {first.id}

    run_in_cluster(tmp_path, scenario)


def test_equivocation_during_a_download_does_not_crash_the_node(tmp_path: Path) -> None:
    """The retraction that hides an invalid record is equivocated while a download is in progress."""

    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        first.ledger.store.blobs.put(INITIAL_WEIGHTS)
        hidden, (valid, delta) = forge_contribution(INITIAL_WEIGHTS, 1), make_contribution(ATTACKER, 3)
        attacker = await cluster.start(ATTACKER, first, prepare=delay_replies(3))
        attacker.ledger.store.blobs.put(delta)
        for records in (
            [make_retraction(ATTACKER, 2, hidden)],
            [hidden, valid],
            [make_retraction(ATTACKER, 2, hidden, valid)],
        ):
            await push_records(attacker, first, *records)
            await cluster.clock.sleep(0.5)
        await cluster.clock.sleep(10)
        await cluster.stop(ATTACKER)
        await assert_still_syncing(cluster, first, second)

    run_in_cluster(tmp_path, scenario)


def test_full_accumulator_is_reported_without_crashing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    events: list[Event] = []

    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1)
        second = await cluster.start(2, first)
        second.events.emit = events.append  # type: ignore[method-assign]
        for seq in (1, 2):
            await publish(first, *make_contribution(1, seq))
        await cluster.wait_until_equal(first, second)
        before = get_digests(second)
        monkeypatch.setattr("spikemesh.crdt.replica.MAX_CONTRIBUTIONS", 2)
        record, delta = make_contribution(ATTACKER, 1)
        first.ledger.store.blobs.put(delta)
        await second.admission.admit([record.wire], first.transport.address)
        assert get_digests(second) == before
        assert any(isinstance(event, ImportantFailure) and "new run" in event.reason for event in events)
        monkeypatch.undo()
        await assert_still_syncing(cluster, first, second)

    run_in_cluster(tmp_path, scenario)


@pytest.mark.parametrize("descending", [False, True])
def test_only_two_equivocating_records_are_stored(tmp_path: Path, descending: bool) -> None:
    """The two lowest ids are kept as proof, so in descending order each record displaces another."""

    async def scenario(cluster: Cluster) -> None:
        node = await cluster.start(1)
        delta = make_contribution(ATTACKER, 1)[1]
        node.ledger.store.blobs.put(delta)
        signed: list[Record] = [
            make_contribution(ATTACKER, 1, delta=delta, weight=weight)[0] for weight in range(1, 40)
        ]
        for record in sorted(signed, key=lambda record: record.id, reverse=descending):
            await node.admission.admit([record.wire], node.transport.address)
        assert len(node.ledger.replica.records) == 2
        assert len(list(node.ledger.store.records())) <= 2 + SAVE_EVERY
        await cluster.stop(1)
        node = await cluster.start(1)
        node.ledger.save()
        assert {row.id for row in node.ledger.store.records()} == {record.id for record in node.ledger.replica.records}
        assert len(node.ledger.replica.records) == 2

    run_in_cluster(tmp_path, scenario)


def test_initial_weights_of_the_wrong_size_are_not_downloaded(tmp_path: Path) -> None:
    expected = TensorFileLayout.from_shapes(get_initial_shapes(GENESIS.tensors)).num_bytes
    forged = msgspec.structs.replace(GENESIS, init_bytes=3 << 30)
    pattern = rf"{3 << 30} bytes.* {expected}\. Nothing was downloaded"
    with Store.open(tmp_path) as store, pytest.raises(InvalidData, match=pattern):
        asyncio.run(load_or_fetch_initial_weights(store, None, [], forged, None, EventBus(SystemClock())))  # type: ignore[arg-type]


def test_peer_that_sends_invalid_records_is_throttled(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        node = await cluster.start(1)
        attacker = await cluster.start(ATTACKER, node)
        record, delta = make_contribution(ATTACKER, 1)
        attacker.ledger.store.blobs.put(delta)
        for number in range(20):
            await push_records(attacker, node, replace(record, wire=bytes([number]) * 100))
            await cluster.clock.sleep(0.1)
        assert node.admission.num_rejected == 1
        await push_records(attacker, node, record)
        await cluster.clock.sleep(0.1)
        assert not node.ledger.replica.records
        await cluster.clock.sleep(THROTTLE_S)
        await push_records(attacker, node, record)
        await cluster.clock.sleep(0.1)
        assert node.ledger.replica.records.last_seq(attacker.id) == 1

    run_in_cluster(tmp_path, scenario)
