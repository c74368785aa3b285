"""A ledger keeps exactly the blobs that it needs, across pages, forks, restarts and downloads that are given up."""

from __future__ import annotations

import pytest

from spikemesh.notices import Code
from spikemesh.swarm.crdt import Manifest
from spikemesh.swarm.crdt.history import PAGE_RECORDS
from spikemesh.swarm.crdt.moderation import Retract
from spikemesh.swarm.ledger import ledger
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.sync import housekeeping
from testbed.simulator.disk import MemoryStore
from testbed.simulator.fixtures import GENESIS, RUN_ID, THETA0
from tests.swarm.ledger.long_history import Pair, make_pairs, seal_pairs
from tests.swarm.node.mesh import Mesh

PAIRS = make_pairs(5, 5 * PAGE_RECORDS)
OTHER_PAIRS = make_pairs(6, 2 * PAGE_RECORDS)
BUDGET_BYTES = sum(len(delta) for _, delta in PAIRS[:400])


def open_ledger(store: MemoryStore, budget_bytes: int = BUDGET_BYTES) -> Ledger:
    return Ledger(store, GENESIS, RUN_ID, THETA0, budget_bytes)


def download(target: Ledger, source: Ledger) -> Manifest:
    """Store the pages and chunks of the manifest of `source`, as `CatchUp` does."""
    signed = source.manifest.signed
    target.expect(signed)
    for digest in signed.blobs:
        target.store.blobs.put_verified(digest, source.store.blobs.get(digest))
    manifest = Manifest(signed, target.index.open_history(signed.body))
    target.staging.stage(manifest)
    return manifest


def check_blobs(checked: Ledger, available: set[bytes]) -> None:
    """Check that the store has what is required, those of the `available` deltas that fit, and nothing else."""
    expected = {*checked.manifest.signed.blobs, *(record.body.delta_hash for record in checked.records.tail.values())}
    free_bytes = checked.budget_bytes - checked.records.tail_bytes
    is_stored = []
    for entry in checked.manifest.iter_backward():
        body = entry.record.body
        free_bytes -= body.delta_bytes
        is_stored.append(free_bytes >= 0 and body.delta_hash in available)
        if is_stored[-1]:
            expected.add(body.delta_hash)
    assert set(checked.store.blobs.hashes()) == expected
    assert checked.archive.num_reversible == [*is_stored, False].index(False)


def list_deltas(pairs: list[Pair]) -> set[bytes]:
    return {record.body.delta_hash for record, _ in pairs}


@pytest.mark.parametrize("max_blobs", [0, ledger.MAX_BLOBS_AT_START], ids=["large store", "small store"])
def test_archive_moves_across_pages_and_restarts(monkeypatch: pytest.MonkeyPatch, max_blobs: int) -> None:
    monkeypatch.setattr(ledger, "MAX_BLOBS_AT_START", max_blobs)
    store = MemoryStore()
    current = open_ledger(store)
    for number, start in enumerate(range(0, len(PAIRS), 128)):
        seal_pairs(current, PAIRS[start : start + 128])
        if number % 3 == 0:
            current = open_ledger(store)
        check_blobs(current, list_deltas(PAIRS))


@pytest.mark.long
@pytest.mark.parametrize("num_common", [100, PAGE_RECORDS, 700])
def test_loser_of_a_race_keeps_its_updates_and_deletes_its_pages(num_common: int) -> None:
    loser = open_ledger(MemoryStore())
    winner = open_ledger(MemoryStore())
    seal_pairs(loser, PAIRS[: num_common + 300])
    seal_pairs(winner, [*PAIRS[:num_common], *OTHER_PAIRS[:301]])
    available = set(loser.store.blobs.hashes())
    assert loser.adopt(download(loser, winner))
    assert list(loser.records.tail) == [record.id for record, _ in PAIRS[num_common : num_common + 300]]
    check_blobs(loser, available)
    restarted = open_ledger(loser.store)
    assert restarted.replica == loser.replica
    check_blobs(restarted, available)


def test_download_that_is_overtaken_leaves_nothing_behind() -> None:
    """Another thread seals just after the download has begun."""
    own = open_ledger(MemoryStore())
    other = open_ledger(MemoryStore())
    seal_pairs(other, OTHER_PAIRS[:300])
    signed = other.manifest.signed
    own.expect(signed)
    seal_pairs(own, PAIRS[:301])
    for digest in signed.blobs:
        own.store.blobs.put_verified(digest, other.store.blobs.get(digest))
    manifest = Manifest(signed, own.index.open_history(signed.body))
    own.staging.stage(manifest)
    assert not own.adopt(manifest)
    check_blobs(own, list_deltas(PAIRS))


async def test_lost_page_of_an_interrupted_download_does_not_block_the_next(mesh: Mesh) -> None:
    sealer = await mesh.join(0)
    seal_pairs(sealer.ledger, PAIRS[:400])
    other = open_ledger(MemoryStore())
    seal_pairs(other, OTHER_PAIRS[:300])
    node = await mesh.join(1, is_connected=False)
    staged = download(node.ledger, other)
    node.ledger.store.blobs.delete(staged.body.pages[0].hash)
    await mesh.stop(1)
    await mesh.wait_until_equal(sealer, await mesh.join(1))


async def test_large_store_is_cleaned_up_after_it_has_started(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledger, "MAX_BLOBS_AT_START", 0)
    node = await mesh.join(0)
    seal_pairs(node.ledger, PAIRS[:700])
    await mesh.stop(0)
    node = await mesh.join(0, budget_bytes=BUDGET_BYTES)
    assert node.ledger.store.blobs.has(PAIRS[0][0].body.delta_hash)
    await mesh.clock.sleep(2 * housekeeping.PERIOD_S)
    check_blobs(node.ledger, list_deltas(PAIRS))


async def test_restored_update_whose_delta_a_node_never_had_is_no_damage(mesh: Mesh) -> None:
    admin = await mesh.join(0)
    records = await mesh.publish(0, 50)
    point = admin.ledger.replica
    await mesh.decide(Retract((records[-1].id,)))
    mesh.is_withheld = lambda digest: digest == records[-1].body.delta_hash
    node = await mesh.join(1)
    await mesh.clock.sleep(2 * housekeeping.PERIOD_S)
    await admin.admin.apply(None, point)
    await mesh.settle(50)
    assert node.ledger.archive.num_reversible == 0
    await mesh.clock.sleep(2 * housekeeping.PERIOD_S)
    assert not mesh.find_events(1, Code.FILE_DAMAGED)
