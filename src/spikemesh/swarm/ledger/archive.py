"""Decide which blobs a node keeps, and delete the others.

The deltas of the tail must be kept. The rest of the disk budget holds the *archive*, the newest deltas of the history.
They let peers follow a new manifest without downloading chunks, and let the admin undo updates. If two sealers sign at
once, they also let the updates of the losing manifest return to the tail.

The archive may have a million deltas, so it is never listed in memory. It is a range of positions in the history, which
is read from disk page by page. The ledger calls `update` after each change. That examines only a few *candidates*, the
blobs that the change may have made unnecessary. A crash forgets the candidates, and `find_strays` finds the blobs that
are left behind as a result.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable
from itertools import takewhile

from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.swarm.crdt import Manifest
from spikemesh.swarm.crdt.history import PAGE_RECORDS
from spikemesh.swarm.crdt.tallies import Entry
from spikemesh.swarm.ledger.store_protocol import BlobStorage


class Archive:
    """The archive of the history of `manifest`. It is empty until `update` is first called.

    Attributes:
        start: The position of the oldest update whose delta is kept.
        complete_from: The position from which the deltas of all sealed updates are known to be stored. It can be
            higher than `start`, because a node that has downloaded a sum never had the deltas in it.
    """

    def __init__(self, blobs: BlobStorage, manifest: Manifest) -> None:
        self._blobs = blobs
        self._manifest = manifest
        self._candidates: set[bytes] = set()
        """The blobs that the next `update` deletes unless they are needed."""
        self.start = len(manifest.history)
        self.complete_from = len(manifest.history)

    @property
    def num_reversible(self) -> int:
        """How many of the newest sealed updates this node could subtract, because it still has their deltas."""
        return self._manifest.count_sealed(self.complete_from)

    def consider_deleting(self, digests: Iterable[bytes]) -> None:
        """Have the next `update` delete these blobs, unless they are needed."""
        self._candidates.update(digests)

    def update(self, manifest: Manifest, budget_bytes: int, required: Collection[bytes]) -> None:
        """Follow a change of the ledger, and delete the candidates that are neither `required` nor in the archive."""
        start = _find_start(manifest, budget_bytes)

        # Two kinds of deltas become candidates: those that are now too old, and those after the position at which the
        # new history departs from the old one. If a page is lost, its deltas stay until they are found as strays.
        with contextlib.suppress(BlobMissing, StoreCorrupt):
            old_history = self._manifest.history
            num_common = old_history.count_common(manifest.history)
            for record in old_history.iter_range(self.start, min(start, num_common)):
                self._candidates.add(record.body.delta_hash)
            for record in old_history.iter_range(max(self.start, num_common), len(old_history)):
                self._candidates.add(record.body.delta_hash)

        if manifest is not self._manifest:
            self.complete_from = self._find_complete_from(manifest, start)
        self._manifest = manifest
        self.start = start
        self.complete_from = max(self.complete_from, start)

        # A history can list one delta several times, so a delta goes only if all its positions are before the archive.
        for digest in sorted(self._candidates.difference(required)):
            if all(position < start for position in manifest.history.find_delta(digest)):
                self._blobs.delete(digest)
        self._candidates = set(required)  # The next change may make any of these unnecessary.

    def _find_complete_from(self, new: Manifest, new_start: int) -> int:
        """Return `complete_from` for a new manifest, by looking only for the deltas of updates that have changed."""
        with contextlib.suppress(BlobMissing, StoreCorrupt):
            # The range must have no gap, so if a newly sealed update lacks its delta, the older ones do not matter.
            num_common = self._manifest.history.count_common(new.history)
            first_new = max(num_common, new_start)
            complete_from = self._walk_back(new, first_new, len(new.history))
            if complete_from > num_common:
                return complete_from

            # Otherwise, what was known about the common start of both histories still holds. But the admin's return to
            # a restore point may seal removed updates again, whose deltas this node has never had.
            complete_from = min(self.complete_from, num_common)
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
        """Return whether an update's delta is missing. An update that the admin has removed needs none."""
        return entry.removal is None and not self._blobs.has(entry.record.body.delta_hash)

    def count_further_back(self, limit: int) -> None:
        """Look for at most `limit` deltas before `complete_from`, and lower it as far as they are all stored."""
        lowest = max(self.start, self.complete_from - limit)
        with contextlib.suppress(BlobMissing, StoreCorrupt):
            self.complete_from = self._walk_back(self._manifest, lowest, self.complete_from)

    def find_strays(self, required: Collection[bytes]) -> set[bytes]:
        """Return the stored blobs that are neither `required` nor in the archive.

        It reads the pages instead of the history's lookup index, so that a damaged index cannot cause a deletion.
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
    # The manifest's running totals (tallies) have the size of each page's deltas, so pages that fit need not be read.
    sizes = manifest.tallies.page_delta_bytes
    for page_number in reversed(range(len(sizes))):
        if sizes[page_number] > budget_bytes:
            break
        budget_bytes -= sizes[page_number]
    else:
        return 0

    # This page fits only in part. If it is lost, keep all its deltas rather than delete the wrong ones.
    page_start = page_number * PAGE_RECORDS
    try:
        page = manifest.history.get_page(page_number)
    except (BlobMissing, StoreCorrupt):
        return page_start

    # Each delta counts once. Otherwise, a member could empty the archive by naming one delta in many records.
    counted = set[bytes]()
    for offset in reversed(range(len(page))):
        body = page[offset].body
        if body.delta_hash not in counted:
            counted.add(body.delta_hash)
            budget_bytes -= body.delta_bytes
        if budget_bytes < 0:
            return page_start + offset + 1
    return page_start
