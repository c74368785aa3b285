"""The storage interface of a node. `spikemesh.swarm.store.Store` implements it on disk, and the simulator in memory."""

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

RUN_KEY = "run"
"""The key of the run's id. A database without it is new, and says nothing about which blobs are needed."""


class BlobStorage(Protocol):
    """Byte strings (blobs), stored by hash. See `spikemesh.swarm.store.BlobStore` for the methods."""

    @property
    def total_bytes(self) -> int: ...
    def put_verified(self, digest: bytes, data: Blob) -> None: ...
    def get(self, digest: bytes) -> Blob: ...
    def has(self, digest: bytes) -> bool: ...
    def size(self, digest: bytes) -> int: ...
    def read_range(self, digest: bytes, offset: int, length: int) -> bytes: ...
    def hashes(self) -> Iterator[bytes]: ...
    def delete(self, digest: bytes) -> None: ...
    def set_aside(self, digest: bytes) -> None: ...


class NodeStorage(Protocol):
    """A node's blobs, its signed records of updates, and its key-value pairs.

    Every write is durable when the call returns. `pieces` holds the finished parts of a large download, such as the
    initial weights, so that the download can resume. See `spikemesh.swarm.store.Store` for the methods.
    """

    @property
    def folder(self) -> Path | None:
        """Where large temporary files go. None stands for the system's default."""

    @property
    def blobs(self) -> BlobStorage: ...
    @property
    def pieces(self) -> BlobStorage: ...
    @property
    def history_keys(self) -> KeyTable: ...
    def get_value(self, key: str) -> bytes | None: ...
    def set_value(self, key: str, value: bytes) -> None: ...
    def add_records(self, records: Iterable[bytes]) -> None: ...
    def replace_records(self, records: Iterable[bytes], values: Mapping[str, bytes]) -> None: ...
    def records(self) -> list[bytes]: ...
