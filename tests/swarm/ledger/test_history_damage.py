"""A damaged index is rebuilt from the pages, and a lost page is named. Neither costs another file."""

from __future__ import annotations

import contextlib
import random
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from spikemesh.errors import StateDamaged
from spikemesh.swarm.codec import pages
from spikemesh.swarm.crdt.history import PAGE_RECORDS
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.ledger.saved import TALLIES_KEY
from spikemesh.swarm.ledger.store_protocol import MANIFEST_KEY
from spikemesh.swarm.store import Store, get_blob_path
from spikemesh.swarm.store.index import FILE_NAME, DiskKeyTable
from testbed.simulator.disk import MemoryStore
from testbed.simulator.fixtures import GENESIS, RUN_ID, THETA0
from tests.swarm.ledger.long_history import make_pairs, seal_pairs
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
        values = {key: in_memory.store.get_value(key) for key in (MANIFEST_KEY, TALLIES_KEY)}
        store.replace_records((), values)
        assert Ledger(store, GENESIS, RUN_ID, THETA0).replica == in_memory.replica
    return path


def check_index(ledger: Ledger) -> None:
    history = ledger.manifest.history
    for position, record in enumerate(RECORDS):
        assert history.find_id(record.id) == [position]
        assert history.find_delta(record.body.delta_hash) == [position]


@pytest.mark.long
@pytest.mark.parametrize("damage", [truncate, delete])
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
    check_index(node.ledger)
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
            for record in RECORDS[::7]:
                history.find_id(record.id)


@each_damage
def test_lost_old_page_is_damage_that_leaves_the_model_readable(tmp_path: Path, image: Path, damage: Damage) -> None:
    with Store.open(shutil.copytree(image, tmp_path / "node")) as store:
        intact = Ledger(store, GENESIS, RUN_ID, THETA0)
        page_hash = intact.manifest.body.pages[0].hash
        damage(get_blob_path(store.folder / "blobs", page_hash))
        ledger = Ledger(store, GENESIS, RUN_ID, THETA0)
        assert ledger.replica.digest == intact.replica.digest
        assert ledger.sums.read_blob(page_hash) is None
        with pytest.raises(StateDamaged, match=page_hash.hex()):
            ledger.check_blobs()
        assert list_blobs(image) - list_blobs(store.folder) == {page_hash.hex()}
