"""Small deterministic records and blobs for the store tests."""

from __future__ import annotations

from blake3 import blake3

from spikemesh.swarm.store import Store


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
