"""Tests for using one store from several threads."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from blake3 import blake3

from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.swarm.store import Store, read_state
from tests.swarm.store.samples import make_bytes, make_record, read_contents

NUM_THREADS = 8


def run_in_threads(work: Callable[[int], object]) -> None:
    """Run `work(0)`, `work(1)`, ... in threads that all start at the same moment."""
    start = threading.Barrier(NUM_THREADS)

    def run(thread: int) -> None:
        start.wait()
        work(thread)

    with ThreadPoolExecutor(NUM_THREADS) as pool:
        list(pool.map(run, range(NUM_THREADS)))


def test_concurrent_reads_and_writes(store: Store) -> None:
    def work(thread: int) -> None:
        for i in range(12):
            blob = make_bytes(i, 2000)  # All threads write the same blobs.
            assert store.blobs.get(store.blobs.put(blob)) == blob
            store.add_records([record := make_record(i * NUM_THREADS + thread)])
            store.set_value(f"value {thread}", str(i).encode())
            assert record in store.records()

    run_in_threads(work)
    assert set(store.records()) == set(map(make_record, range(12 * NUM_THREADS)))
    assert [store.get_value(f"value {thread}") for thread in range(NUM_THREADS)] == [b"11"] * NUM_THREADS
    assert store.blobs.total_bytes == 12 * 2000 == sum(map(store.blobs.size, store.blobs.hashes()))
    assert not list(store.folder.rglob("*.unfinished"))


def test_reader_never_sees_half_of_a_replacement(store: Store) -> None:
    def work(thread: int) -> None:
        for i in range(12):
            store.replace_records([record := make_record(i * NUM_THREADS + thread)], {"manifest": record})
            state = read_state(store.folder)
            assert state.records == (state.values["manifest"],)

    run_in_threads(work)


def test_quarantine_never_removes_a_repaired_blob(store: Store) -> None:
    data = make_bytes(0, 3000)
    digest = blake3(data).digest()

    def work(thread: int) -> None:
        try:
            assert store.blobs.get(digest) == data
        except (StoreCorrupt, BlobMissing):
            store.blobs.put(data)

    for _ in range(30):
        store.blobs.put(data)
        (store.folder / "blobs" / digest.hex()[:2] / digest.hex()).write_bytes(b"?" * len(data))
        run_in_threads(work)
        assert store.blobs.get(digest) == data
        assert store.blobs.total_bytes == len(data)


def test_closing_during_use_raises_a_clear_error(store: Store) -> None:
    def work(thread: int) -> None:
        if thread == 0:
            store.close()
        for i in range(50):
            store.set_value(f"{thread}", str(i).encode())

    with pytest.raises(ValueError, match="is closed"):
        run_in_threads(work)
    with Store.open(store.folder) as reopened:
        read_contents(reopened)
