"""Running totals (*tallies*) of a history, such as each worker's number of updates and tokens.

Status displays, the admin's commands and the workers need these totals, and a history can be too long to read each
time. `Manifest.with_tallies_from` therefore calls `update_tallies` with only the entries in which a new manifest
differs from the last one. Only `Tally.latest` affects the model, by showing which updates wait for a sealer. The tokens
decide when training ends.

An update in the history is either *sealed*, which means that it counts, or removed by the admin. Workers are named by
their public keys. A *guest* is a worker without an invite, and each guest's update is booked to one of a few numbered
*virtual workers*. A *page* is 256 consecutive updates of the history.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Literal, NamedTuple

import msgspec

from spikemesh.swarm.crdt.history import PAGE_RECORDS, History
from spikemesh.swarm.crdt.records import FULL_SHARE, Record, Update

RemovalReason = Literal["retracted", "rolled back"]

MAX_LISTED_RETRACTIONS = 16


class Entry(NamedTuple):
    """A record in a history, and why it was removed from the model. `removal` is None for a sealed update."""

    position: int
    record: Record
    removal: RemovalReason | None


class Tally(msgspec.Struct, kw_only=True, array_like=True):
    """The totals of the updates of one worker. Only this module changes them.

    Attributes:
        latest: The sealed update that comes last in the history, or the last removed one if none is sealed.
        last_id: The id of that update.
        last_position: The position of that update in the history.
        num_updates: The number of sealed updates.
        num_removed: The number of removed updates.
        num_averaged: The number of sealed updates that count in part, because a partition has given them rivals.
        num_discarded: The number of sealed updates whose share is 0.
        num_tokens: The number of tokens of the sealed updates.
        num_discarded_tokens: How many of those tokens are in updates whose share is 0.
        guest_loss_change: The sum of the loss changes that sealers have measured for a guest's sealed updates, in nats.
        max_seq: The highest sequence number, even of an update that no longer counts.
        invites: The public keys of the invites that the worker has used.
        retracted: The ids of the worker's last few retracted updates.
    """

    latest: Update
    last_id: bytes
    last_position: int
    num_updates: int = 0
    num_removed: int = 0
    num_averaged: int = 0
    num_discarded: int = 0
    num_tokens: int = 0
    num_discarded_tokens: int = 0
    guest_loss_change: float = 0.0
    max_seq: int = 0
    invites: frozenset[bytes] = frozenset()
    retracted: tuple[bytes, ...] = ()


class Tallies(msgspec.Struct, frozen=True):
    """The totals of a history.

    Attributes:
        workers: The tally of each worker that has an update, by the worker's public key.
        virtual_workers: The number of sealed updates of each virtual worker.
        page_delta_bytes: The total size of the distinct deltas on each page.
    """

    workers: dict[bytes, Tally] = {}
    virtual_workers: dict[int, int] = {}
    page_delta_bytes: tuple[int, ...] = ()

    def with_page_sizes(self, history: History, num_unchanged: int) -> Tallies:
        """Return tallies with the `page_delta_bytes` of `history`, whose first `num_unchanged` records are the same."""
        sizes = list(self.page_delta_bytes[: num_unchanged // PAGE_RECORDS])
        while len(sizes) * PAGE_RECORDS < len(history):
            page = history.get_page(len(sizes))
            sizes.append(count_delta_bytes(page))
        return Tallies(self.workers, self.virtual_workers, tuple(sizes))


def count_delta_bytes(records: Iterable[Record]) -> int:
    """Return the disk space that the deltas of `records` need. A repeated delta is stored once."""
    sizes = {record.body.delta_hash: record.body.delta_bytes for record in records}
    return sum(sizes.values())


def update_tallies(
    old: Tallies, left: Iterable[Entry], entered: Iterable[Entry], newest_first: Iterator[Entry]
) -> Tallies:
    """Return the tallies after a change of the history.

    Args:
        old: The tallies before the change.
        left: The entries that only the old history has.
        entered: The entries that only the new history has.
        newest_first: The new history, backward. It is read only to replace a `latest` that has left.
    """
    editor = _Editor(old)
    for entry in left:
        editor.subtract(entry)
    for entry in entered:
        editor.add(entry)
    return editor.finish(newest_first)


class _Editor:
    """Changes a copy of some tallies.

    Sums can be subtracted, but `latest` cannot. `_without_latest` holds the workers who have lost that update, and
    `finish` looks for their last remaining one.
    """

    def __init__(self, old: Tallies) -> None:
        self._old = old
        self._changed: dict[bytes, Tally] = {}
        self._virtual_workers = Counter(old.virtual_workers)
        self._without_latest: set[bytes] = set()

    def add(self, entry: Entry) -> None:
        body = entry.record.body
        tally = self._edit(entry)
        tally.max_seq = max(tally.max_seq, body.seq)
        if body.proof is not None and body.proof.invite not in tally.invites:
            tally.invites |= {body.proof.invite}
        if entry.removal == "retracted":
            tally.retracted = (*tally.retracted, entry.record.id)[-MAX_LISTED_RETRACTIONS:]
        # A sealed update takes precedence over a removed one, and then a later update over an earlier one.
        if (entry.removal is None, entry.position) >= (tally.num_updates > 0, tally.last_position):
            _set_latest(tally, entry)
        self._count(tally, entry, 1)

    def subtract(self, entry: Entry) -> None:
        record_id = entry.record.id
        tally = self._edit(entry)
        tally.retracted = tuple(other for other in tally.retracted if other != record_id)
        if entry.position == tally.last_position:
            self._without_latest.add(entry.record.body.worker)
        self._count(tally, entry, -1)

    def finish(self, newest_first: Iterator[Entry]) -> Tallies:
        workers = self._old.workers | self._changed
        for key, tally in self._changed.items():
            if tally.num_updates == 0 and tally.num_removed == 0:
                del workers[key]
                self._without_latest.discard(key)
        while self._without_latest:
            entry = next(newest_first)
            worker = entry.record.body.worker
            if worker in self._without_latest and (entry.removal is None or workers[worker].num_updates == 0):
                _set_latest(workers[worker], entry)
                self._without_latest.remove(worker)
        # The unary plus drops the counts that have reached zero.
        return Tallies(workers, dict(+self._virtual_workers), self._old.page_delta_bytes)

    def _edit(self, entry: Entry) -> Tally:
        record = entry.record
        worker = record.body.worker
        if worker not in self._changed:
            first = Tally(latest=record.body, last_id=record.id, last_position=entry.position)
            self._changed[worker] = msgspec.structs.replace(self._old.workers.get(worker, first))
        return self._changed[worker]

    def _count(self, tally: Tally, entry: Entry, sign: int) -> None:
        if entry.removal is not None:
            tally.num_removed += sign
            return
        body = entry.record.body
        tally.num_updates += sign
        if entry.record.share == 0:
            tally.num_discarded += sign
            tally.num_discarded_tokens += sign * body.num_tokens
        elif entry.record.share < FULL_SHARE:
            tally.num_averaged += sign
        tally.num_tokens += sign * body.num_tokens


def _set_latest(tally: Tally, entry: Entry) -> None:
    tally.latest = entry.record.body
    tally.last_id = entry.record.id
    tally.last_position = entry.position


def get_order(update: Update) -> tuple[int, int]:
    """Return the key by which the latest of one worker's updates is the greatest."""
    return update.seq, update.round
