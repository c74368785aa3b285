"""Decode the history's pages, and find records in them without reading them all.

In a page's file, each record is preceded by its length in two bytes. For each arriving update, a node must know whether
the history already has that record or its delta. `PageIndex` answers this from a `KeyTable`, which maps a *key*
(derived from a record's id or its delta's hash) to a `Location`: the start of a page's hash, and the record's offset on
that page. Only full pages are indexed, as `History` holds the rest in memory.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable, Sequence, Set
from functools import lru_cache
from typing import Protocol

from spikemesh.errors import InvalidData, StoreCorrupt
from spikemesh.swarm.codec.records import MAX_RECORD_BYTES, decode_stored_record
from spikemesh.swarm.crdt import BlobRef, History, ManifestBody, Record
from spikemesh.swarm.crdt.history import KEY_BYTES, PAGE_RECORDS, Location, list_keys
from spikemesh.utils.files.scratch import Blob

MAX_PAGE_BYTES = PAGE_RECORDS * (2 + MAX_RECORD_BYTES)

CACHED_PAGES = 32
CACHED_LARGE_PAGES = 4
LARGE_PAGE_BYTES = 768 << 10
"""Only a page with aggregates can be larger. Decoded, it can take 25 MB of memory, so fewer of them are cached."""

PAGES_PER_BATCH = 128
"""Adding random keys rewrites much of a table, so a long history is indexed in large batches."""


def unpack_records(data: Blob, run_id: bytes) -> tuple[Record, ...]:
    """Undo `pack_records`, without verifying signatures. Raise `InvalidData` if a record is malformed."""
    records = list[Record]()
    start = 0
    while start < len(data):
        record_bytes = int.from_bytes(data[start : start + 2], "little")
        end = start + 2 + record_bytes
        if end > len(data):
            raise InvalidData(f"the record at byte {start} is truncated")
        records.append(decode_stored_record(bytes(data[start + 2 : end]), run_id=run_id))
        start = end
    return tuple(records)


def decode_page(data: Blob, run_id: bytes, num_records: int) -> tuple[Record, ...]:
    """Decode a page whose hash the caller has checked.

    Raises:
        InvalidData: If a record is malformed, or if the page does not have `num_records` records.
    """
    records = unpack_records(data, run_id)
    if len(records) != num_records:
        raise InvalidData(f"a page of the history must have {num_records} records, got {len(records)}")
    return records


class KeyTable(Protocol):
    """A thread-safe map from keys to their locations. A table on disk raises `StoreCorrupt` if it is damaged.

    `has_page` says whether `add` has indexed a page, and `find` returns a key's `(page, offset)` pairs.
    """

    def add(self, locations: Iterable[tuple[bytes, Location]], pages: Sequence[bytes]) -> None:
        """Add the `(key, location)` pairs of all records on `pages`, and mark those pages as indexed."""

    def has_page(self, page: bytes) -> bool: ...
    def find(self, key: bytes) -> Sequence[tuple[bytes, int]]: ...
    def clear(self) -> None: ...


class MemoryKeyTable:
    """A `KeyTable` for a process that does not own the node's folder."""

    def __init__(self) -> None:
        self._locations: dict[bytes, tuple[Location, ...]] = {}
        self._pages: set[bytes] = set()

    def add(self, locations: Iterable[tuple[bytes, Location]], pages: Sequence[bytes]) -> None:
        for key, location in locations:
            self._locations[key] = (*self.find(key), location)
        self._pages.update(pages)

    def has_page(self, page: bytes) -> bool:
        return page in self._pages

    def find(self, key: bytes) -> Sequence[Location]:
        return self._locations.get(key, ())

    def clear(self) -> None:
        self._locations.clear()
        self._pages.clear()


class PageIndex:
    """The `HistoryIndex` of a node. The pages are the truth, and `table` is a cache that is rebuilt if it is damaged.

    Args:
        read_blob: Returns a verified blob by hash. Its errors propagate to whoever reads a `History`.
        table: By default, a table in memory is built at the first search, because most commands never search.

    Attributes:
        num_rebuilds: How often the table has been rebuilt.
    """

    def __init__(self, run_id: bytes, read_blob: Callable[[bytes], Blob], table: KeyTable | None = None) -> None:
        self._run_id = run_id
        self._read_blob = read_blob
        self._table = MemoryKeyTable() if table is None else table
        self._is_lazy = table is None
        self._lock = threading.RLock()
        self._is_complete = True
        """False while the table has yet to be built or rebuilt."""
        self._pages: dict[bytes, BlobRef] = {}
        """The pages that the table must cover, by hash."""
        self.num_rebuilds = 0
        self._read_cached = lru_cache(CACHED_PAGES)(self._read_full_page)
        self._read_large_cached = lru_cache(CACHED_LARGE_PAGES)(self._read_full_page)

    def open_history(self, body: ManifestBody) -> History:
        """Return the history of a manifest whose pages are stored. This reads only those that are new to the index.

        Raises:
            InvalidData: If such a page is malformed.
        """
        num_full, num_recent = divmod(body.num_updates, PAGE_RECORDS)
        recent: tuple[Record, ...] = ()
        if num_recent:
            recent = decode_page(self._read_blob(body.pages[-1].hash), self._run_id, num_recent)
        full_pages = body.pages[:num_full]
        self._cover(full_pages)
        return History(recent, full_pages, self)

    def forget_other_pages(self, needed: Set[bytes]) -> None:
        """Forget the pages whose hashes are not in `needed`. Call this before deleting them, or a rebuild fails."""
        for page_hash in self._pages.keys() - needed:
            self._pages.pop(page_hash, None)

    def read_page(self, page: BlobRef) -> Sequence[Record]:
        read = self._read_large_cached if page.num_bytes > LARGE_PAGE_BYTES else self._read_cached
        return read(page.hash)

    def find(self, key: bytes) -> Iterable[Location]:
        """Look `key` up without the lock, and again with the lock if the table was damaged or rebuilt meanwhile."""
        self._complete()
        num_rebuilds = self.num_rebuilds
        with contextlib.suppress(StoreCorrupt):
            locations = self._look_up(key)
            if self._is_complete and self.num_rebuilds == num_rebuilds:  # Else another thread has cleared the table.
                return locations
        with self._lock:
            try:
                self._complete()
                return self._look_up(key)
            except StoreCorrupt:
                self._rebuild()
                return self._look_up(key)

    def _look_up(self, key: bytes) -> list[Location]:
        locations = [Location(*row) for row in self._table.find(key)]
        if not all(0 <= location.offset < PAGE_RECORDS for location in locations):
            raise StoreCorrupt("the index of the history points beyond the end of a page")
        return locations

    def _cover(self, pages: Sequence[BlobRef]) -> None:
        """Make `find` search these pages too."""
        if self._is_lazy:
            self._pages.update((page.hash, page) for page in pages)
            self._is_complete = False
            return
        with self._lock:
            new = [page for page in pages if page.hash not in self._pages]
            try:
                self._index(new)
            except StoreCorrupt:  # If a page is damaged instead of the table, the second attempt fails too.
                self._rebuild()
                self._index(new)
            self._pages.update((page.hash, page) for page in new)

    def _rebuild(self) -> None:
        with self._lock:
            self._is_complete = False
            self._complete()

    def _complete(self) -> None:
        """Rebuild the table if necessary."""
        if self._is_complete:
            return
        with self._lock:
            if not self._is_complete:
                self._table.clear()
                self._index(list(self._pages.values()))
                self.num_rebuilds += 1
                self._is_complete = True

    def _index(self, pages: Sequence[BlobRef]) -> None:
        new = [page for page in pages if not self._table.has_page(page.hash[:KEY_BYTES])]
        for start in range(0, len(new), PAGES_PER_BATCH):
            batch = new[start : start + PAGES_PER_BATCH]
            locations = [item for page in batch for item in self._list_locations(page)]
            self._table.add(locations, [page.hash[:KEY_BYTES] for page in batch])

    def _list_locations(self, page: BlobRef) -> list[tuple[bytes, Location]]:
        name = page.hash[:KEY_BYTES]
        records = enumerate(self.read_page(page))
        return [(key, Location(name, offset)) for offset, record in records for key in list_keys(record)]

    def _read_full_page(self, page_hash: bytes) -> tuple[Record, ...]:
        return decode_page(self._read_blob(page_hash), self._run_id, PAGE_RECORDS)
