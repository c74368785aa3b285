"""A damaged index is rebuilt from the pages, and a lost page is named and replaced. Neither costs another file."""

from __future__ import annotations

import contextlib
import random
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from spikemesh.notices import Code
from spikemesh.swarm.codec import pages
from spikemesh.swarm.crdt.history import PAGE_RECORDS
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.node import Node
from spikemesh.swarm.store import Store, get_blob_path
from spikemesh.swarm.store.index import FILE_NAME, DiskKeyTable
from spikemesh.swarm.sync import repair
from testbed.simulator.disk import MemoryStore
from testbed.simulator.fixtures import GENESIS, RUN_ID, THETA0
from tests.swarm.ledger.long_history import make_pairs, seal_pairs
from tests.swarm.node.crash_sweep import Upstream
from tests.swarm.node.mesh import Mesh
from tests.swarm.sync.bucket_run import delete, flip, truncate

Damage = Callable[[Path], None]

PAIRS = make_pairs(5, 3 * PAGE_RECORDS + 10)
RECORDS = [record for record, _ in PAIRS]

each_damage = pytest.mark.parametrize("damage", [flip, truncate, delete])

pytestmark = pytest.mark.on_disk


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a stopped node with three full pages, and an archive of a few dozen deltas."""
    in_memory = Ledger(MemoryStore(), GENESIS, RUN_ID, THETA0, budget_bytes=0)
    seal_pairs(in_memory, PAIRS)
    path = tmp_path_factory.mktemp("image")
    with Store.open(path) as store:
        for digest in in_memory.store.blobs.hashes():
            store.blobs.put(in_memory.store.blobs.get(digest))
        assert Ledger(store, GENESIS, RUN_ID, THETA0).replica == in_memory.replica
    return path


def check_index(ledger: Ledger) -> None:
    history = ledger.manifest.history
    for position, record in enumerate(RECORDS):
        assert history.find_id(record.id) == [position]
        assert history.find_delta(record.body.delta_hash) == [position]


def list_named_files(mesh: Mesh, number: int) -> set[Path]:
    return {Path(event.fields["path"]) for event in mesh.find_events(number, Code.FILE_DAMAGED)}


def flip_in_key(path: Path) -> None:
    """Damage the index in a way that SQLite cannot notice."""
    key = RECORDS[0].id[:15]
    data = path.read_bytes()
    assert key in data
    path.write_bytes(data.replace(key, key[:-1] + bytes([key[-1] ^ 1])))


@pytest.mark.long
@pytest.mark.parametrize("damage", [flip_in_key, truncate, delete])
@pytest.mark.parametrize("is_running", [False, True], ids=["at the start", "while running"])
async def test_damaged_index_is_rebuilt(
    mesh: Mesh, tmp_path: Path, image: Path, damage: Damage, is_running: bool
) -> None:
    path = shutil.copytree(image, tmp_path / "node-0") / FILE_NAME
    if not is_running:
        damage(path)
    node = await mesh.join(0)
    if is_running:
        damage(path)
    await mesh.clock.sleep(2 * repair.PERIOD_S)
    check_index(node.ledger)
    assert not node.ledger.is_damaged
    assert list_named_files(mesh, 0) == (set() if damage is delete else {path})
    assert list_blobs(path.parent) == list_blobs(image)
    await mesh.stop(0)
    check_index((await mesh.join(0)).ledger)


def list_blobs(folder: Path) -> set[str]:
    return {path.name for path in folder.glob("blobs/*/*")}


@pytest.mark.long
def test_flipped_bit_anywhere_in_the_index_raises_no_error(tmp_path: Path, image: Path) -> None:
    """The bits are in the file's header, its schema, the headers of its tree's nodes, and at random."""
    with Store.open(shutil.copytree(image, tmp_path / "node")) as store:
        body = Ledger(store, GENESIS, RUN_ID, THETA0).manifest.body
        blobs = {page.hash: store.blobs.get(page.hash) for page in body.pages}
    intact = (image / FILE_NAME).read_bytes()
    rng = random.Random(0)
    in_nodes = [start + rng.randrange(12) for start in range(4096, len(intact), 4096)]
    for offset in [*range(14, 108, 2), *range(3880, 4096, 20), *in_nodes, *rng.sample(range(len(intact)), 10)]:
        damaged = bytearray(intact)
        damaged[offset] ^= 1 << rng.randrange(8)
        path = tmp_path / f"{offset}.sqlite"
        path.write_bytes(damaged)
        with contextlib.closing(DiskKeyTable(path)) as table:
            index = pages.PageIndex(RUN_ID, blobs.__getitem__, table)
            history = index.open_history(body)
            for page in history.pages:
                index.verify_page(page)
            assert all(index.verify_page(page) for page in history.pages[:1]), f"offset {offset}"


async def restart_with_lost_page(mesh: Mesh, damage: Damage) -> tuple[Node, Path]:
    node = await mesh.join(0, is_connected=False, budget_bytes=0)
    path = get_blob_path(node.ledger.store.folder / "blobs", node.ledger.manifest.body.pages[0].hash)
    await mesh.stop(0)
    damage(path)
    return await mesh.join(0, is_connected=False, budget_bytes=0), path


@each_damage
async def test_node_that_lost_an_old_page_names_it_works_on_and_downloads_it(
    mesh: Mesh, tmp_path: Path, image: Path, damage: Damage
) -> None:
    folder = shutil.copytree(image, tmp_path / "node-0")
    shutil.copytree(image, tmp_path / "node-1")
    node, path = await restart_with_lost_page(mesh, damage)
    await mesh.clock.sleep(2 * repair.PERIOD_S)
    assert list_named_files(mesh, 0) == {path}
    assert node.repair.lost_files == (str(path),)
    assert list_blobs(image) - list_blobs(folder) == {path.name}
    check_index(node.ledger)
    await mesh.publish(0, 2)
    await mesh.seal()

    peer = await mesh.join(1)
    await mesh.connect(0)
    await mesh.wait_until_equal(node, peer)
    await mesh.wait_until(lambda: not node.repair.lost_files, timeout_s=2 * repair.PERIOD_S)
    assert list(node.ledger.manifest.history)[: len(RECORDS)] == RECORDS


async def test_node_that_lost_an_old_page_and_its_index_recovers_from_a_peer(
    mesh: Mesh, tmp_path: Path, image: Path
) -> None:
    folder = shutil.copytree(image, tmp_path / "node-0")
    shutil.copytree(image, tmp_path / "node-1")

    def delete_with_index(path: Path) -> None:
        path.unlink()
        (folder / FILE_NAME).unlink()

    node, path = await restart_with_lost_page(mesh, delete_with_index)
    assert node.ledger.is_damaged
    assert list_blobs(image) - list_blobs(folder) == {path.name}
    peer = await mesh.join(1)
    await mesh.connect(0)
    await mesh.wait_until_equal(node, peer)
    check_index(node.ledger)


@pytest.mark.long
async def test_loser_of_a_race_that_lost_a_page_recovers_without_its_index(
    mesh: Mesh, tmp_path: Path, image: Path
) -> None:
    folder = shutil.copytree(image, tmp_path / "node-0")
    await restart_with_lost_page(mesh, delete)
    await mesh.stop(0)
    (folder / FILE_NAME).unlink()
    winner = Ledger(MemoryStore(), GENESIS, RUN_ID, THETA0)
    seal_pairs(winner, make_pairs(6, len(PAIRS) + 1))
    blobs = {digest: winner.store.blobs.get(digest) for digest in winner.store.blobs.hashes()}
    node = await mesh.join(0)
    assert await node.catch_up.adopt(winner.manifest.signed, [Upstream(blobs=blobs)])
    assert node.ledger.replica == winner.replica


async def test_lone_node_rewrites_a_full_page_that_it_has_in_memory(mesh: Mesh, tmp_path: Path, image: Path) -> None:
    folder = shutil.copytree(image, tmp_path / "node-0")
    node = await mesh.join(0)
    page = node.ledger.manifest.history.pages[-1]
    flip(get_blob_path(folder / "blobs", page.hash))
    await mesh.clock.sleep(2 * repair.PERIOD_S)
    assert mesh.find_events(0, Code.FILE_DAMAGED)
    assert node.ledger.sums.read_blob(page.hash)
