"""An in-memory implementation of `NodeStorage`. Like a disk, it keeps its contents when its node crashes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from blake3 import blake3

from spikemesh.errors import BlobMissing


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

    It holds a node's signed records (which announce weight updates) and its blobs (such as the updates themselves).
    `pieces` holds the parts of unfinished downloads.
    """

    def __init__(self) -> None:
        self.blobs, self.pieces = MemoryBlobs(), MemoryBlobs()
        self._values: dict[str, bytes] = {}
        self._records: dict[bytes, None] = {}

    def add_records(self, records: Iterable[bytes]) -> None:
        self._records.update(dict.fromkeys(records))

    def replace_records(self, records: Iterable[bytes], values: Mapping[str, bytes]) -> None:
        self._records = dict.fromkeys(records)
        self._values.update(values)

    def records(self) -> list[bytes]:
        return [*self._records]

    def get_value(self, key: str) -> bytes | None:
        return self._values.get(key)

    def set_value(self, key: str, value: bytes) -> None:
        self._values[key] = value
