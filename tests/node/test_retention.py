"""Delta retention bounds disk usage, keeps the newest deltas for peers, and is safe against crashes."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from spikemesh.codec import max_delta_bytes
from spikemesh.crdt import Contribution, Record
from spikemesh.errors import BlobMissing
from spikemesh.node import Ledger, Node
from spikemesh.node.ledger import MIN_RETAINED_DELTAS
from spikemesh.sim.fixtures import GENESIS, RUN_ID, THETA0, make_contribution, make_retraction
from spikemesh.store import BlobStore, Store
from tests.node.cluster import Cluster, get_digests, publish, run_in_cluster

MAX_DELTA_BYTES = max_delta_bytes(GENESIS.num_coordinates)
RETAINED_BYTES = MIN_RETAINED_DELTAS * MAX_DELTA_BYTES
"""The smallest possible retention for this run, in bytes."""

CONTRIBUTIONS = [make_contribution(1, seq) for seq in range(1, 301)]
RETRACTIONS = [make_retraction(1, 1000 + number, record) for number, (record, _) in enumerate(CONTRIBUTIONS)]


class Killed(BaseException):
    """Simulates the process being killed."""


def get_delta_hash(record: Record) -> bytes:
    assert isinstance(record.body, Contribution)
    return record.body.delta_hash


def insert(ledger: Ledger, number: int) -> None:
    record, delta = CONTRIBUTIONS[number]
    ledger.insert([record], {get_delta_hash(record): delta})


def get_retained_hashes(arrived: list[int]) -> set[bytes]:
    """Return the hashes of the deltas that must be retained: the newest by arrival that fit the limit."""
    retained: set[bytes] = set()
    total = 0
    for number in reversed(arrived):
        record, delta = CONTRIBUTIONS[number]
        total += len(delta)
        if total > RETAINED_BYTES:
            break
        retained.add(get_delta_hash(record))
    return retained


@settings(max_examples=40)
@given(st.data())
def test_retention_keeps_recent_deltas_and_bounds_disk_usage(data: st.DataObject) -> None:
    """Check random inserts, retractions, confirmations, restarts and crashes against a simple model."""
    folder = Path(tempfile.mkdtemp())
    store = Store.open(folder)
    ledger = Ledger.open(store, GENESIS, RUN_ID, THETA0, 0)
    arrived: list[int] = []
    try:
        for action in data.draw(
            st.lists(st.sampled_from(["many", "one", "confirm", "save", "reopen", "killed", "retract"]), max_size=30)
        ):
            if action in ("many", "one"):
                for _ in range(20 if action == "many" else 1):
                    if len(arrived) < len(CONTRIBUTIONS):
                        arrived.append(len(arrived))
                        insert(ledger, arrived[-1])
            elif action == "confirm":
                ledger.confirm(ledger.replica.records.digest)
            elif action == "save":
                ledger.save()
            elif action == "retract" and arrived:
                number = data.draw(st.sampled_from(arrived))
                before = ledger.replica
                try:
                    ledger.insert([RETRACTIONS[number]], {})
                    if (
                        CONTRIBUTIONS[number][0].id in before.records.visible
                    ):  # A retraction makes the delta recent again.
                        arrived.remove(number)
                        arrived.append(number)
                except BlobMissing:
                    assert get_delta_hash(CONTRIBUTIONS[number][0]) not in get_retained_hashes(arrived)
                    assert ledger.replica is before
            elif action in ("killed", "reopen"):
                if action == "killed":
                    crash_during_pruning(ledger, data.draw(st.integers(0, 3)))
                else:
                    ledger.save()
                before = ledger.replica
                store.close()
                store = Store.open(folder)
                ledger = Ledger.open(store, GENESIS, RUN_ID, THETA0, 0)
                arrived.sort()  # A restart restores the order of the records.
                assert ledger.replica.records.digest == before.records.digest
                assert ledger.replica.accumulator.digest == before.accumulator.digest
            stored = set(store.blobs.hashes())
            assert get_retained_hashes(arrived) <= stored
            assert store.blobs.total_bytes <= 2 * RETAINED_BYTES + MAX_DELTA_BYTES
        expected = {record.id for record, _ in CONTRIBUTIONS[: len(arrived)]}
        assert {record.id for record in ledger.replica.records if isinstance(record.body, Contribution)} == expected
    finally:
        store.close()
        shutil.rmtree(folder)


def crash_during_pruning(ledger: Ledger, after: int) -> None:
    original: Callable[[BlobStore, bytes], None] = BlobStore.delete
    remaining = after

    def delete(self: BlobStore, digest: bytes) -> None:
        nonlocal remaining
        if not remaining:
            raise Killed
        remaining -= 1
        original(self, digest)

    BlobStore.delete = delete  # type: ignore[method-assign]
    try:
        ledger.save()
    except Killed:
        pass
    finally:
        BlobStore.delete = original  # type: ignore[method-assign]


def fill_ledger(store: Store) -> tuple[Ledger, int]:
    """Return a ledger filled to almost twice its retention, and the index of the next contribution."""
    ledger, number = Ledger.open(store, GENESIS, RUN_ID, THETA0, 0), 0
    while store.blobs.total_bytes <= 2 * RETAINED_BYTES - 2 * MAX_DELTA_BYTES:
        insert(ledger, number)
        number += 1
    return ledger, number


def test_unconfirmed_deltas_are_kept_up_to_twice_the_limit(tmp_path: Path) -> None:
    with Store.open(tmp_path) as store:
        ledger, number = fill_ledger(store)
        ledger.save()
        assert ledger.num_collected == 0
        ledger.confirm(bytes(32))
        ledger.save()
        assert ledger.num_collected == 0  # Confirming an unknown record set has no effect.
        ledger.confirm(ledger.replica.records.digest)
        ledger.save()
        assert ledger.num_collected > 0
        assert RETAINED_BYTES - MAX_DELTA_BYTES < store.blobs.total_bytes <= RETAINED_BYTES
        before = ledger.num_collected
        while ledger.num_collected == before:  # There are no further confirmations.
            insert(ledger, number)
            number += 1
            assert store.blobs.total_bytes <= 2 * RETAINED_BYTES + MAX_DELTA_BYTES


def test_retracted_delta_is_kept_for_peers(tmp_path: Path) -> None:
    with Store.open(tmp_path) as store:
        ledger, _ = fill_ledger(store)
        ledger.insert([RETRACTIONS[0]], {})
        ledger.confirm(ledger.replica.records.digest)
        ledger.save()
        assert [store.blobs.has(get_delta_hash(CONTRIBUTIONS[number][0])) for number in (0, 1)] == [True, False]


def test_open_deletes_orphan_blobs_but_keeps_the_initial_weights(tmp_path: Path) -> None:
    import msgspec

    with Store.open(tmp_path) as store:
        init_hash = store.blobs.put(b"initial weights")
        genesis = msgspec.structs.replace(GENESIS, init_hash=init_hash)
        leftover = store.blobs.put(b"a delta whose record never came")
        Ledger.open(store, genesis, RUN_ID, THETA0, 0)
        assert store.blobs.has(init_hash) and not store.blobs.has(leftover)


def test_adopt_needs_only_the_local_deltas(tmp_path: Path) -> None:
    """The local side is larger but lacks the snapshot's deltas, so the merge starts from the snapshot."""
    local, remote = [make_contribution(2, seq) for seq in range(1, 11)], CONTRIBUTIONS[:3]
    with Store.open(tmp_path / "a") as a, Store.open(tmp_path / "b") as b:
        own, other = (Ledger.open(store, GENESIS, RUN_ID, THETA0, 0) for store in (a, b))
        own.insert([record for record, _ in local], {get_delta_hash(record): delta for record, delta in local})
        other.insert([record for record, _ in remote], {get_delta_hash(record): delta for record, delta in remote})
        own.adopt(other.replica)
        other.insert([record for record, _ in local], {get_delta_hash(record): delta for record, delta in local})
        assert own.replica.accumulator.digest == other.replica.accumulator.digest
        reopened = Ledger.open(a, GENESIS, RUN_ID, THETA0, 0)
        assert reopened.replica == own.replica


async def publish_many(node: Node, author: int, first: int, last: int) -> list[Record]:
    records = []
    for seq in range(first, last + 1):
        record, delta = make_contribution(author, seq)
        await publish(node, record, delta)
        records.append(record)
    return records


def test_node_offline_beyond_retention_catches_up_by_snapshot(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(1, retention_bytes=0)
        second = await cluster.start(2, first, retention_bytes=0)
        third = await cluster.start(3, first, retention_bytes=0)
        await publish_many(first, 1, 1, 20)
        await cluster.wait_until_equal(first, second, third)
        await cluster.stop(3)
        await publish_many(first, 1, 21, 150)
        await cluster.wait_until_equal(first, second)
        assert first.ledger.num_collected > 60
        third = await cluster.start(3, retention_bytes=0)
        await publish_many(third, 3, 1, 3)  # Its offline work must be merged too.
        await third.bootstrap((first.transport.address, second.transport.address))
        await cluster.wait_until_equal(first, second, third, timeout_s=120)
        assert len(first.ledger.replica.records.visible) == 153
        reference = await cluster.start(9)
        for seq in range(1, 151):
            await publish(reference, *make_contribution(1, seq))
        for seq in range(1, 4):
            await publish(reference, *make_contribution(3, seq))
        assert get_digests(reference) == get_digests(third)

    run_in_cluster(tmp_path, scenario)


@pytest.mark.parametrize("keeps", [True, False])
def test_retraction_works_only_while_some_node_has_the_delta(tmp_path: Path, keeps: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        options: dict[str, Any] = {} if keeps else {"retention_bytes": 0}
        archive = await cluster.start(2, **options)
        first = await cluster.start(1, archive, retention_bytes=0)
        third = await cluster.start(3, first, retention_bytes=0)
        records = []
        for first_seq in range(1, 151, 5):
            records += await publish_many(first, 1, first_seq, first_seq + 4)
            await cluster.wait_until_equal(first, archive, third)
        target = records[0]
        assert not first.ledger.store.blobs.has(get_delta_hash(target))
        before = get_digests(first)
        if not keeps:
            with pytest.raises(BlobMissing, match="Retract earlier, or raise --keep-gb"):
                await publish(first, make_retraction(1, 151, target))
            assert get_digests(first) == before
            return
        await publish(first, make_retraction(1, 151, target))
        await cluster.wait_until_equal(first, archive, third, timeout_s=120)
        assert target.id not in third.ledger.replica.records.visible
        assert get_digests(first) != before

    run_in_cluster(tmp_path, scenario)


def test_withheld_deltas_trigger_a_bounded_number_of_snapshot_requests(tmp_path: Path) -> None:
    async def scenario(cluster: Cluster) -> None:
        honest = await cluster.start(1)
        other = await cluster.start(2, honest)
        await publish_many(honest, 1, 1, 12)
        await cluster.wait_until_equal(honest, other)
        attacker = await cluster.start(7, honest)
        before = get_digests(honest)
        num_offers = 0
        serve = attacker.context.snapshots.offer

        def offer() -> Any:
            nonlocal num_offers
            num_offers += 1
            return serve()

        attacker.context.snapshots.offer = offer  # type: ignore[method-assign]
        for seq in range(1, 300):
            record, _ = make_contribution(7, seq)
            await honest.admission.admit([record.wire], attacker.transport.address)
            await cluster.clock.sleep(2)
        assert num_offers <= 5 * 10
        assert get_digests(honest) == before

    run_in_cluster(tmp_path, scenario)


def test_bucket_node_catches_up_by_snapshot(tmp_path: Path) -> None:
    from tests.node.test_bucket import make_bucket_store, start_bucket_node

    async def scenario(cluster: Cluster) -> None:
        bucket = make_bucket_store(cluster)
        first = await start_bucket_node(cluster, 1, bucket)
        second = await start_bucket_node(cluster, 2, make_bucket_store(cluster))
        await publish_many(first, 1, 1, 5)
        await cluster.wait_until_equal(first, second)
        await cluster.stop(2)
        other = await start_bucket_node(cluster, 4, make_bucket_store(cluster))
        records = await publish_many(first, 1, 6, 140)
        await cluster.wait_until_equal(first, other, timeout_s=600)
        await cluster.wait_until(lambda: len(bucket.inner.list_page("snapshots")) > 0, timeout_s=400)
        for record in records[:10]:  # Prune these deltas everywhere.
            bucket.inner.delete(f"blobs/{get_delta_hash(record).hex()}")
            for node in (first, other):
                node.ledger.store.blobs.delete(get_delta_hash(record))
        second = await start_bucket_node(cluster, 2, make_bucket_store(cluster))
        await cluster.wait_until_equal(first, second, timeout_s=900)

    run_in_cluster(tmp_path, scenario)
