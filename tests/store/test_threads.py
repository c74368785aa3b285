"""Tests for using one store from several threads."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from blake3 import blake3

from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.store import Store
from tests.store.samples import accumulator_digest, make_accumulator, make_chunk, make_row, read_contents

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
            blob = make_chunk(i, 0, 2000)  # All threads write the same blobs.
            assert store.blobs.get(store.blobs.put(blob)) == blob
            number = i * NUM_THREADS + thread
            store.add_records([make_row(number)])
            chunks = {0: make_chunk(0, number, 900), 1: make_chunk(1, number, 900)}
            store.save_accumulator(chunks, [make_row(number).id], accumulator_digest(chunks))
            store.set_value(f"value {thread}", str(i).encode())
            saved = store.load_accumulator()
            assert saved is not None and len(saved.contribution_ids) == 1
            assert make_row(number) in list(store.records())

    run_in_threads(work)
    assert {r.seq for r in store.records()} == set(range(12 * NUM_THREADS))
    saved = store.load_accumulator()
    assert saved in [
        make_accumulator({0: make_chunk(0, n, 900), 1: make_chunk(1, n, 900)}, [make_row(n)])
        for n in range(12 * NUM_THREADS)
    ]
    assert [store.get_value(f"value {thread}") for thread in range(NUM_THREADS)] == [b"11"] * NUM_THREADS
    assert store.blobs.total_bytes == 12 * 2000 == sum(map(store.blobs.size, store.blobs.hashes()))
    assert not list(store.folder.rglob("*.unfinished"))


def test_quarantine_never_removes_a_repaired_blob(store: Store) -> None:
    data = make_chunk(0, 0, 3000)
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
