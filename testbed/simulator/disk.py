"""Disks and buckets in memory. Like real ones, they keep their contents when a node crashes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from blake3 import blake3

from spikemesh.errors import BlobMissing, InvalidData, StoreCorrupt
from spikemesh.swarm.codec.pages import MemoryKeyTable
from spikemesh.utils.files.scratch import Blob


class MemoryBlobs:
    """A `BlobStorage` in memory. It stores byte strings (blobs) under their BLAKE3 hashes."""

    def __init__(self) -> None:
        self._blobs: dict[bytes, bytes] = {}
        self._damaged = set[bytes]()

    @property
    def total_bytes(self) -> int:
        return sum(map(len, self._blobs.values()))

    def put_verified(self, digest: bytes, data: Blob) -> None:
        if blake3(data).digest() != digest:
            raise ValueError(f"the data ({len(data)} bytes) does not match the hash {digest.hex()}")
        self._blobs[digest] = bytes(data)

    def flip_bit(self, digest: bytes) -> None:
        """Damage a blob. As on a disk, only `get` notices."""
        data = self._blobs[digest]
        self._blobs[digest] = bytes([data[0] ^ 1]) + data[1:]
        self._damaged.add(digest)

    def get(self, digest: bytes) -> bytes:
        if digest in self._damaged:
            self._damaged.remove(digest)
            self.delete(digest)
            raise StoreCorrupt(f"Blob {digest.hex()} is damaged. Download it from a peer.")
        return self._read(digest)

    def _read(self, digest: bytes) -> bytes:
        if digest not in self._blobs:
            raise BlobMissing(f"Blob {digest.hex()} is not in this store. Download it from a peer.")
        return self._blobs[digest]

    def has(self, digest: bytes) -> bool:
        return digest in self._blobs

    def size(self, digest: bytes) -> int:
        return len(self._read(digest))

    def read_range(self, digest: bytes, offset: int, length: int) -> bytes:
        return self._read(digest)[offset : offset + length]

    def hashes(self) -> Iterator[bytes]:
        return iter(sorted(self._blobs))

    def delete(self, digest: bytes) -> None:
        self._blobs.pop(digest, None)


class MemoryStore:
    """A `NodeStorage` in memory. See `spikemesh.swarm.store.Store` for the methods.

    It holds a node's signed records (which announce weight updates) and its blobs (such as the updates themselves).
    `pieces` holds the parts of unfinished downloads.
    """

    folder = None

    def __init__(self) -> None:
        self.blobs = MemoryBlobs()
        self.pieces = MemoryBlobs()
        self.outbox = MemoryBlobs()
        self.history_keys = MemoryKeyTable()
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


class MemoryBucket:
    """A bucket in memory. See `spikemesh.swarm.transport.bucket.Bucket` for the methods."""

    url = "in memory"

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}

    def __str__(self) -> str:
        return "bucket in memory"

    def list_page(self, folder: str, *, after: str = "", limit: int = 1000) -> list[tuple[str, int]]:
        prefix = f"{folder}/" if folder else ""
        entries = {}
        for path, data in self.objects.items():
            if path.startswith(prefix):
                name, is_subfolder, _ = path.removeprefix(prefix).partition("/")
                entries[name] = 0 if is_subfolder else len(data)
        return sorted((name, size) for name, size in entries.items() if name > after)[:limit]

    def get(self, name: str, *, max_bytes: int) -> bytes | None:
        data = self.objects.get(name)
        if data is not None and len(data) > max_bytes:
            raise InvalidData(f"{name} in {self} exceeds the limit of {max_bytes} bytes")
        return data

    def read_range(self, name: str, offset: int, length: int) -> bytes:
        return self.objects.get(name, b"")[offset : offset + length]

    def put(self, name: str, data: Blob) -> None:
        self.objects[name] = bytes(data)

    def delete(self, name: str) -> None:
        self.objects.pop(name, None)
