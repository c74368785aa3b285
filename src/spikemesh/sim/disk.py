"""An in-memory implementation of `NodeStorage`. Like a disk, it keeps its contents when its node crashes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from blake3 import blake3

from spikemesh.errors import BlobMissing
from spikemesh.store import RecordRow, SavedAccumulator


class MemoryBlobs:
    """A `BlobStorage` in memory. It stores byte strings (blobs) under their BLAKE3 hashes."""

    def __init__(self) -> None:
        self._blobs: dict[bytes, bytes] = {}

    @property
    def total_bytes(self) -> int:
        return sum(map(len, self._blobs.values()))

    def put_verified(self, digest: bytes, data: bytes) -> None:
        if blake3(data).digest() != digest:
            raise ValueError(f"the data ({len(data)} bytes) does not match the hash {digest.hex()}")
        self._blobs[digest] = data

    def get(self, digest: bytes) -> bytes:
        if digest not in self._blobs:
            raise BlobMissing(f"Blob {digest.hex()} is not in this store. Download it from a peer.")
        return self._blobs[digest]

    def has(self, digest: bytes) -> bool:
        return digest in self._blobs

    def size(self, digest: bytes) -> int:
        return len(self.get(digest))

    def read_range(self, digest: bytes, offset: int, length: int) -> bytes:
        return self.get(digest)[offset : offset + length]

    def hashes(self) -> Iterator[bytes]:
        return iter(sorted(self._blobs))

    def delete(self, digest: bytes) -> None:
        self._blobs.pop(digest, None)


class MemoryStore:
    """A `NodeStorage` in memory. See `spikemesh.store.Store` for the methods.

    It holds a node's signed records (which announce weight updates), its blobs (such as the updates themselves), and
    its last saved accumulator (the sum of all weight updates). `pieces` holds the parts of unfinished downloads.
    """

    def __init__(self) -> None:
        self.blobs, self.pieces = MemoryBlobs(), MemoryBlobs()
        self._values: dict[str, bytes] = {}
        self._rows: dict[bytes, RecordRow] = {}
        self._chunks: dict[int, bytes] = {}
        self._saved: SavedAccumulator | None = None

    def add_records(self, rows: Iterable[RecordRow]) -> None:
        for row in rows:
            self._rows.setdefault(row.id, row)

    def records(self) -> Iterator[RecordRow]:
        return iter([*self._rows.values()])

    def load_accumulator(self) -> SavedAccumulator | None:
        return self._saved

    def save_accumulator(
        self,
        dirty_chunks: Mapping[int, bytes | memoryview],
        contribution_ids: Iterable[bytes],
        digest: bytes,
        *,
        records: Iterable[RecordRow] = (),
        removed: Iterable[bytes] = (),
    ) -> None:
        self.add_records(records)
        for record_id in removed:
            self._rows.pop(record_id, None)
        self._chunks.update({index: bytes(data) for index, data in dirty_chunks.items()})
        chunks = tuple(data for _, data in sorted(self._chunks.items()))
        self._saved = SavedAccumulator(chunks=chunks, contribution_ids=frozenset(contribution_ids), digest=digest)

    def get_value(self, key: str) -> bytes | None:
        return self._values.get(key)

    def set_value(self, key: str, value: bytes) -> None:
        self._values[key] = value
