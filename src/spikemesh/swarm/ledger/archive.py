"""Decide which blobs a node keeps, and delete the others.

The tail's deltas must be kept. The rest of the disk budget holds the *archive*, the newest deltas of the history. They
let peers follow a new manifest without downloading chunks, let the admin undo updates, and let the updates of a
manifest that loses a race return to the tail.

The archive may have a million deltas, so it is never listed in memory. It is a range of positions in the history, and
each change examines only the blobs that it may have made unnecessary. `find_strays` finds what a crash has left.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import islice, takewhile

from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.swarm.crdt import Manifest, Update
from spikemesh.swarm.crdt.history import PAGE_RECORDS
from spikemesh.swarm.crdt.tallies import Entry
from spikemesh.swarm.ledger.store_protocol import BlobStorage


class Archive:
    """The archive of the history of `manifest`. It is empty until `update` is first called.

    Attributes:
        start: The position of the oldest update whose delta is kept.
        complete_from: The position from which the deltas of all sealed updates are known to be stored.
    """

    def __init__(self, blobs: BlobStorage, manifest: Manifest) -> None:
        self._blobs = blobs
        self._manifest = manifest
        self._suspects: set[bytes] = set()
        """The blobs that the next `update` deletes unless they are needed."""
        self.start = len(manifest.history)
        self.complete_from = len(manifest.history)

    @property
    def num_reversible(self) -> int:
        """How many of the newest sealed updates still have their deltas here."""
        return self._manifest.count_sealed(self.complete_from)

    def suspect(self, digests: Iterable[bytes]) -> None:
        """Have the next `update` delete these blobs, unless they are needed."""
        self._suspects.update(digests)

    def update(
        self, manifest: Manifest, budget_bytes: int, required: Collection[bytes], remove: Callable[[bytes], None]
    ) -> None:
        """Follow a change of the ledger, and `remove` the blobs that are neither `required` nor in the archive."""
        start = _find_start(manifest, budget_bytes)
        with contextlib.suppress(BlobMissing, StoreCorrupt):  # Without a page, some deltas stay until they are strays.
            self._suspects.update(self._iter_leaving(manifest, start))
        if manifest is not self._manifest:
            self.complete_from = self._find_complete_from(manifest, start)
        self._manifest = manifest
        self.start = start
        self.complete_from = max(self.complete_from, start)
        for digest in sorted(self._suspects.difference(required)):
            if all(position < start for position in manifest.history.find_delta(digest)):
                remove(digest)
        self._suspects = set(required)

    def _iter_leaving(self, new: Manifest, new_start: int) -> Iterator[bytes]:
        """Yield the deltas that have become too old, and those of updates that `new` may not have."""
        history = self._manifest.history
        num_common = history.count_common(new.history)
        for record in history.iter_range(self.start, min(new_start, num_common)):
            yield record.body.delta_hash
        for record in history.iter_range(max(self.start, num_common), len(history)):
            yield record.body.delta_hash

    def _find_complete_from(self, new: Manifest, new_start: int) -> int:
        with contextlib.suppress(BlobMissing, StoreCorrupt):
            num_common = self._manifest.history.count_common(new.history)
            first_new = max(num_common, new_start)
            complete_from = self._walk_back(new, first_new, len(new.history))
            if complete_from > num_common:
                return complete_from
            complete_from = min(self.complete_from, num_common)
            # A restore may seal removed updates again, whose deltas this node has never had.
            for entry in takewhile(lambda entry: entry.position < num_common, new.iter_differences(self._manifest)):
                if entry.position >= complete_from and self._lacks_delta(entry):
                    complete_from = entry.position + 1
            return complete_from
        return len(new.history)

    def _walk_back(self, manifest: Manifest, start: int, stop: int) -> int:
        """Return the lowest position, down to `start`, from which all sealed deltas before `stop` are stored."""
        for entry in manifest.iter_backward(start, stop):
            if self._lacks_delta(entry):
                return entry.position + 1
        return start

    def _lacks_delta(self, entry: Entry) -> bool:
        return entry.removal is None and not self._blobs.has(entry.record.body.delta_hash)

    def count_further_back(self, limit: int) -> None:
        """Lower `complete_from` by looking for at most `limit` more deltas."""
        lowest = max(self.start, self.complete_from - limit)
        with contextlib.suppress(BlobMissing, StoreCorrupt):
            self.complete_from = self._walk_back(self._manifest, lowest, self.complete_from)

    def find_lost(self, limit: int) -> list[Update]:
        """Return those of the newest `limit` updates whose deltas have disappeared. Each is returned only once."""
        lost = []
        with contextlib.suppress(BlobMissing, StoreCorrupt):
            for entry in islice(self._manifest.iter_backward(self.complete_from), limit):
                if self._lacks_delta(entry):
                    lost.append(entry.record.body)
                    self.complete_from = max(self.complete_from, entry.position + 1)
        return lost

    def find_strays(self, required: Collection[bytes]) -> set[bytes]:
        """Return the stored blobs that are neither `required` nor in the archive.

        It reads the pages instead of asking the index, so that a damaged index cannot cause a deletion.
        """
        strays = set(self._blobs.hashes()).difference(required)
        try:
            for entry in self._manifest.iter_backward(self.start):
                if not strays:  # A node that joined late has only the newest deltas.
                    break
                strays.discard(entry.record.body.delta_hash)
        except (BlobMissing, StoreCorrupt):
            return set()
        return strays


def _find_start(manifest: Manifest, budget_bytes: int) -> int:
    """Return the lowest position from which the deltas of the history fit into `budget_bytes`."""
    sizes = manifest.tallies.page_delta_bytes
    for number in reversed(range(len(sizes))):
        if sizes[number] > budget_bytes:
            return number * PAGE_RECORDS + _count_too_old(manifest, number, budget_bytes)
        budget_bytes -= sizes[number]
    return 0


def _count_too_old(manifest: Manifest, page_number: int, budget_bytes: int) -> int:
    """Return how many of the first records of a page must go, so that the deltas of the others fit."""
    try:
        page = manifest.history.get_page(page_number)
    except (BlobMissing, StoreCorrupt):
        return 0
    counted = set[bytes]()  # Otherwise, a member could empty the archive by naming one delta in many records.
    for offset in reversed(range(len(page))):
        body = page[offset].body
        if body.delta_hash not in counted:
            counted.add(body.delta_hash)
            budget_bytes -= body.delta_bytes
        if budget_bytes < 0:
            return offset + 1
    return 0
