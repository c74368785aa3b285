"""Small deterministic records and blobs for the store tests."""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Iterator
from unittest import mock

from blake3 import blake3

from spikemesh.swarm.store import Store
from spikemesh.swarm.store.database import Database


def make_record(number: int) -> bytes:
    return b"wire" * 60 + number.to_bytes(4, "little")


def make_bytes(seed: int, num_bytes: int = 6000) -> bytes:
    return blake3(b"%d" % seed).digest(num_bytes)


def read_contents(store: Store) -> dict[str, object]:
    """Read back everything in the store, which verifies all its checksums."""
    return {
        "records": store.records(),
        "manifest": store.get_value("manifest"),
        "staged": store.get_value("staged"),
        "blobs": {digest: store.blobs.get(digest) for digest in store.blobs.hashes()},
        "blob_bytes": store.blobs.total_bytes,
        "status": path.read_bytes() if (path := store.folder / "status.json").exists() else None,
    }


@contextlib.contextmanager
def count_checkpoint_calls(faults: ctypes.CDLL) -> Iterator[list[int]]:
    """List the number of disk calls in each checkpoint. One follows a durable commit, so its errors are ignored."""
    checkpoint = Database._checkpoint
    counts = list[int]()

    def count_calls(database: Database) -> None:
        before = faults.faults_calls()
        checkpoint(database)
        counts.append(faults.faults_calls() - before)

    with mock.patch.object(Database, "_checkpoint", count_calls):
        yield counts
