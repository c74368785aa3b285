"""Routine work reads no more pages and lists no more blobs as the history grows."""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from spikemesh.run.monitor.collect import collect_statistics
from spikemesh.swarm.codec import compute_run_id, pages
from spikemesh.swarm.crdt.history import PAGE_RECORDS
from spikemesh.swarm.ledger import ledger
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.sync import housekeeping
from testbed.simulator.disk import MemoryBlobs, MemoryStore
from testbed.simulator.fixtures import THETA0
from testbed.simulator.guests import PUBLIC_GENESIS, QuadraticModel, SimulatedGuest
from tests.swarm.ledger.long_history import make_pairs, seal_pairs
from tests.swarm.node.mesh import Mesh, each_backend, run_in_mesh

pytestmark = pytest.mark.long

RUN_ID = compute_run_id(PUBLIC_GENESIS)
FEW_PAGES = 8
MANY_PAGES = 32

Costs = dict[str, Counter[str]]


@pytest.fixture(scope="module")
def stores() -> list[MemoryStore]:
    """A node's store at two times. Its archive holds all deltas."""
    store = MemoryStore()
    growing = Ledger(store, PUBLIC_GENESIS, RUN_ID, THETA0)
    pairs = make_pairs(5, MANY_PAGES * PAGE_RECORDS, RUN_ID)
    seal_pairs(growing, pairs[: FEW_PAGES * PAGE_RECORDS])
    earlier = copy_store(store)
    seal_pairs(growing, pairs[FEW_PAGES * PAGE_RECORDS :])
    return [earlier, store]


def copy_store(store: MemoryStore) -> MemoryStore:
    """Copy the containers, and share their immutable content, which a deep copy would take long to visit."""

    def copy_level(original: object) -> object:
        duplicate = copy.copy(original)
        vars(duplicate).update({name: copy.copy(value) for name, value in vars(original).items()})
        return duplicate

    duplicate = copy_level(store)
    duplicate.blobs = copy_level(store.blobs)
    duplicate.history_keys = copy_level(store.history_keys)
    return duplicate


@pytest.fixture
def counts(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts the pages that are read, and the blobs that are listed or looked for."""
    counted = Counter[str]()
    decode_page = pages.decode_page
    list_hashes = MemoryBlobs.hashes
    has = MemoryBlobs.has

    def count_page(*arguments: object) -> object:
        counted["pages"] += 1
        return decode_page(*arguments)

    def count_listed(blobs: MemoryBlobs) -> Iterator[bytes]:
        for digest in list_hashes(blobs):
            counted["listed"] += 1
            yield digest

    def count_sought(blobs: MemoryBlobs, digest: bytes) -> bool:
        counted["sought"] += 1
        return has(blobs, digest)

    monkeypatch.setattr(pages, "decode_page", count_page)
    monkeypatch.setattr(MemoryBlobs, "hashes", count_listed)
    monkeypatch.setattr(MemoryBlobs, "has", count_sought)
    monkeypatch.setattr(pages, "CACHED_PAGES", 2)  # A scan must not hide in the cache.
    monkeypatch.setattr(ledger, "MAX_BLOBS_AT_START", PAGE_RECORDS)
    monkeypatch.setattr(housekeeping, "PERIOD_S", 1e6)  # Its daily survey does list all blobs.
    return counted


def measure(backend: str, store: MemoryStore, counts: Counter[str], folder: Path) -> Costs:
    costs: Costs = {}
    toy = QuadraticModel()

    def end_step(name: str) -> None:
        costs[name] = counts.copy()
        counts.clear()

    async def scenario(mesh: Mesh) -> None:
        for number in range(3):
            mesh.disks[f"node-{number}"] = copy_store(store)
        counts.clear()
        sealer = await mesh.join(0, is_connected=False, screening=toy.screening)
        await mesh.clock.sleep(0.1)
        end_step("start")
        await mesh.connect(0)
        member = await mesh.join(1)
        guest = await mesh.join(2, invite=None)
        await guest.bootstrap((sealer.transport.address,))  # A bucket does not carry a guest's updates.
        await mesh.clock.sleep(5.0)
        counts.clear()  # The first upload to a bucket includes the whole history.

        worker, _ = mesh.make_worker(1, folder, 3)
        await worker.run()
        await mesh.wait_until_equal(sealer, member, guest)
        end_step("rounds")
        await SimulatedGuest(guest, toy).submit()
        await mesh.clock.sleep(60.0)
        await mesh.wait_until_equal(sealer, member, guest)
        assert sealer.ledger.records.counts[guest.id]
        end_step("aggregate")
        await mesh.seal()
        end_step("seal")
        await mesh.wait_until_equal(sealer, member, guest)
        end_step("follow")
        await mesh.clock.sleep(60.0)
        end_step("sync")
        collect_statistics(member)
        worker.statistics()
        end_step("statistics")

    run_in_mesh(backend, scenario, genesis=PUBLIC_GENESIS)
    return costs


@each_backend
def test_routine_work_does_not_grow_with_the_history(
    tmp_path: Path, backend: str, stores: list[MemoryStore], counts: Counter[str]
) -> None:
    short = measure(backend, stores[0], counts, tmp_path / "short")
    long = measure(backend, stores[1], counts, tmp_path / "long")
    assert short["start"]["pages"] and short["start"]["listed"], "the counters must see the reads"
    long["start"]["sought"] -= MANY_PAGES - FEW_PAGES  # A starting node checks that each page exists.
    assert long == short


def test_node_that_joined_late_starts_without_reading_the_history(
    stores: list[MemoryStore], counts: Counter[str]
) -> None:
    """It has few blobs, so it looks for strays. Its archive could reach back to the first page, but is nearly empty."""
    store = copy_store(stores[1])
    for record, _ in make_pairs(5, MANY_PAGES * PAGE_RECORDS, RUN_ID)[:-10]:
        store.blobs.delete(record.body.delta_hash)
    assert Ledger(store, PUBLIC_GENESIS, RUN_ID, THETA0).archive.num_reversible == 10
    assert counts["pages"] == 1
