"""What a node's ledger needs from storage.

`spikemesh.swarm.store.Store` implements these protocols on disk, and the simulator implements them in memory.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Protocol

from spikemesh.swarm.codec.pages import KeyTable
from spikemesh.utils.files.scratch import Blob

MANIFEST_KEY = "manifest"
"""The key under which a node stores its current manifest, encoded."""

ROSTER_KEY = "roster"
"""The key of the admin's decisions, encoded."""


class BlobStorage(Protocol):
    """Blobs, each stored under its BLAKE3 hash (`digest`).

    `get`, `size` and `read_range` raise `BlobMissing` for a blob that is not stored. Only `get` verifies what it reads.
    """

    @property
    def total_bytes(self) -> int: ...
    def put_verified(self, digest: bytes, data: Blob) -> None:
        """Store `data` durably. Raise `ValueError` if its hash is not `digest`."""

    def get(self, digest: bytes) -> Blob:
        """Return a blob. If it does not match its hash, set it aside and raise `StoreCorrupt`."""

    def has(self, digest: bytes) -> bool: ...
    def size(self, digest: bytes) -> int: ...
    def read_range(self, digest: bytes, offset: int, length: int) -> bytes:
        """Return up to `length` bytes from `offset` on."""

    def hashes(self) -> Iterator[bytes]: ...
    def delete(self, digest: bytes) -> None:
        """Delete a blob, if it is stored."""


class NodeStorage(Protocol):
    """A node's blobs, the signed records of its tail, and its key-value pairs. A write is durable when it returns."""

    @property
    def folder(self) -> Path | None:
        """Where large temporary files go. None stands for the system's default."""

    @property
    def blobs(self) -> BlobStorage: ...
    @property
    def pieces(self) -> BlobStorage:
        """The finished parts of a large download, such as the initial weights, so that the download can resume."""

    @property
    def outbox(self) -> BlobStorage:
        """Blobs of the node's extension, which only sealers may download. The ledger never touches them."""

    @property
    def history_keys(self) -> KeyTable:
        """The index with which a record is found in the history, without reading all of it."""

    def get_value(self, key: str) -> bytes | None: ...
    def set_value(self, key: str, value: bytes) -> None: ...
    def add_records(self, records: Iterable[bytes]) -> None:
        """Append encoded records in one transaction, skipping those that are stored already."""

    def replace_records(self, records: Iterable[bytes], values: Mapping[str, bytes]) -> None:
        """Replace all records and set the keys in `values`, in one transaction."""

    def records(self) -> list[bytes]:
        """Return the encoded records, in the order in which they were added."""
