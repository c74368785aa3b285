"""The store works while its files are mapped or locked, which Windows takes more seriously than Linux."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.swarm.store import Store, read_state
from spikemesh.swarm.store.blobs import get_blob_path
from spikemesh.utils.files.scratch import MAX_HEAP_BYTES, map_file
from spikemesh.utils.system.files import open_reader
from tests.support.child import paused_child
from tests.swarm.store.samples import make_bytes

DATA = make_bytes(0, MAX_HEAP_BYTES + 1)

MAPPER = """
from spikemesh.utils.files.scratch import map_file
from spikemesh.utils.system.files import open_reader
with open_reader(path) as file:
    view = map_file(file.fileno())
before = bytes(view)
pause()
assert bytes(view) == before
"""


@contextlib.contextmanager
def map_here(path: Path) -> Iterator[None]:
    with open_reader(path) as file:
        mapped = map_file(file.fileno())
    with mapped:
        before = bytes(mapped)
        yield
        assert bytes(mapped) == before


@pytest.mark.parametrize("mapper", ["this process", pytest.param("another process", marks=pytest.mark.long)])
def test_mapped_blobs_are_deleted_repaired_and_set_aside(store: Store, mapper: str) -> None:
    blobs = store.blobs
    digest = blobs.put(DATA)
    path = get_blob_path(store.folder / "blobs", digest)
    with contextlib.ExitStack() as mappings:

        def keep_mapped() -> None:
            mappings.enter_context(map_here(path) if mapper == "this process" else paused_child(MAPPER, path))

        keep_mapped()
        blobs.put(DATA)
        blobs.delete(digest)
        assert blobs.total_bytes == 0
        with pytest.raises(BlobMissing):
            blobs.get(digest)

        blobs.put(DATA)
        path.write_bytes(DATA[::-1])
        keep_mapped()
        blobs.put(DATA)  # It repairs the file.
        assert bytes(blobs.get(digest)) == DATA

        blobs.delete(digest)
        blobs.put(DATA)
        path.write_bytes(DATA[::-1])
        keep_mapped()
        with pytest.raises(StoreCorrupt):
            blobs.get(digest)
        blobs.put(DATA)
        path.write_bytes(DATA[::-1])
        with pytest.raises(StoreCorrupt):
            blobs.get(digest)  # It replaces the mapped file that was set aside.
        assert blobs.total_bytes == 0

        store.close()
        with Store.open(store.folder) as reopened:  # The deleted files are still mapped.
            assert list(reopened.blobs.hashes()) == []
    assert list(path.parent.iterdir()) == []
    assert [file.read_bytes() == DATA[::-1] for file in (store.folder / "corrupt").iterdir()] == [True]


WRITER = """
from spikemesh.swarm.store import Store
with Store.open(path) as store:
    store.set_value("key", b"running")
    pause()
    store.set_value("key", b"stopped")
"""


@pytest.mark.long
def test_state_of_another_process_can_be_read(tmp_path: Path) -> None:
    folder = tmp_path / "Zoë Ω #1 %41"
    with paused_child(WRITER, folder):
        assert read_state(folder).values["key"] == b"running"
    assert read_state(folder).values["key"] == b"stopped"
