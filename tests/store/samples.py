"""Small deterministic records, chunks and accumulators for the store tests."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from blake3 import blake3

from spikemesh.coordinates import compute_merkle_root
from spikemesh.store import RecordRow, SavedAccumulator, Store


def make_row(number: int) -> RecordRow:
    name = number.to_bytes(4, "little")
    return RecordRow(
        id=blake3(name).digest(), author=blake3(b"author" + name[:1]).digest(), seq=number, wire=b"wire" * 40 + name
    )


def make_chunk(number: int, version: int, num_bytes: int = 6000) -> bytes:
    return blake3(f"{number} {version}".encode()).digest(num_bytes)


def accumulator_digest(chunks: Mapping[int, bytes]) -> bytes:
    """Compute the digest as `spikemesh.crdt.Accumulator.digest` defines it."""
    return compute_merkle_root([blake3(chunks[number]).digest() for number in sorted(chunks)]) if chunks else bytes(32)


def make_accumulator(chunks: Mapping[int, bytes], included: Iterable[RecordRow]) -> SavedAccumulator:
    return SavedAccumulator(
        chunks=tuple(chunks[number] for number in sorted(chunks)),
        contribution_ids=frozenset(r.id for r in included),
        digest=accumulator_digest(chunks),
    )


def read_contents(store: Store) -> dict[str, object]:
    """Read back everything in the store, which verifies all its checksums."""
    return {
        "records": list(store.records()),
        "accumulator": store.load_accumulator(),
        "seq": store.get_value("seq"),
        "blobs": {digest: store.blobs.get(digest) for digest in store.blobs.hashes()},
        "blob_bytes": store.blobs.total_bytes,
        "status": path.read_bytes() if (path := store.folder / "status.json").exists() else None,
    }
