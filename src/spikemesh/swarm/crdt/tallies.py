"""Running totals (*tallies*) of a history, such as each worker's number of updates and tokens.

Status displays, the admin's commands and the workers need these totals, and a history can be too long to read each
time. `Manifest.with_tallies_from` therefore calls `update_tallies` with only the entries in which a new manifest
differs from the last one. Only the workers' `Tally.latest` and `Tally.tip` affect the model, by showing which updates
wait for a sealer and which are superseded. The workers' tokens decide when training ends.

An update in the history is either sealed or removed by the admin. Workers are named by their public keys. An aggregate
is booked twice: as one update of the worker `derive_aggregate_key(signer)`, and to each guest that it lists.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Literal, NamedTuple

import msgspec

from spikemesh.swarm.crdt.history import PAGE_RECORDS, History
from spikemesh.swarm.crdt.records import FULL_SHARE, Record, Update
from spikemesh.swarm.crdt.timelines import Tip

RemovalReason = Literal["retracted", "rolled back"]

MAX_LISTED_RETRACTIONS = 16

MAX_GUEST_TALLIES = 4096
"""The most guests that have a tally. Keys cost nothing, and a node saves all tallies at each seal.

Beyond that number, a node keeps the tallies that `_select_main_guests` chooses. The credit of any other guest starts
again from zero. The model and the budget do not depend on which tallies a node has kept.
"""


class Entry(NamedTuple):
    """A record in a history, and why it was removed from the model. `removal` is None for a sealed update."""

    position: int
    record: Record
    removal: RemovalReason | None


class Tally(msgspec.Struct, kw_only=True, array_like=True):
    """The totals of the updates of one worker or guest. Only this module changes them.

    Attributes:
        latest: The sealed update that comes last in the history, or the last removed one if none is sealed. For a
            guest, it is the aggregate after `Update.narrow_to`.
        last_id: The id of that update.
        last_position: The position of that update in the history.
        num_records: The number of sealed records that name this key.
        num_rounds: How many of these end a round. An aggregator publishes one for each fragment.
        num_updates: The number of sealed updates or aggregates. For a guest, it is the number of credited rounds.
        num_removed: The number of removed updates.
        num_averaged: The number of sealed updates that count in part, because a partition has given them rivals.
        num_discarded: The number of sealed updates whose share is 0.
        num_tokens: The number of tokens of the sealed updates.
        num_discarded_tokens: How many of those tokens are in updates whose share is 0.
        max_seq: The highest sequence number, even of an update that no longer counts.
        was_established: Whether any aggregate has listed the guest as established.
        invites: The public keys of the invites that the worker has used.
        retracted: The ids of the worker's last few retracted updates.
        tip: Of the worker's sealed updates that have a timeline and whose share is not 0, the one with the highest
            sequence number. It need not be the last, because an update can be sealed after a later one.
        tip_position: The position of that update in the history, or -1.
        num_tips: The number of such updates.
        max_seq_lag: None of them follows an update whose sequence number is higher by more than this. It bounds the
            search for a new tip.
        max_step: Unused. It keeps the place that it has in the tallies which nodes have saved.
        num_excess_tokens: How many of a guest's `num_counting_tokens` have spent no budget.
    """

    latest: Update
    last_id: bytes
    last_position: int
    num_records: int = 0
    num_rounds: int = 0
    num_updates: int = 0
    num_removed: int = 0
    num_averaged: int = 0
    num_discarded: int = 0
    num_tokens: int = 0
    num_discarded_tokens: int = 0
    max_seq: int = 0
    was_established: bool = False
    invites: frozenset[bytes] = frozenset()
    retracted: tuple[bytes, ...] = ()
    tip: Tip | None = None
    tip_position: int = -1
    num_tips: int = 0
    max_seq_lag: int = 0
    max_step: int = 0
    num_excess_tokens: int = 0

    @property
    def num_counting_tokens(self) -> int:
        """The number of tokens of the sealed updates whose share is not 0."""
        return max(0, self.num_tokens - self.num_discarded_tokens)


class Tallies(msgspec.Struct, frozen=True):
    """The totals of a history.

    Attributes:
        workers: The tally of each worker that has an update, by `Update.worker`. Together they count each token once.
        guests: The tally of each guest that an aggregate lists, by the guest's public key.
        page_delta_bytes: The total size of the distinct deltas on each page.
        has_dropped_guests: Whether `guests` has ever exceeded its limit, and so may be incomplete.
        banned_guest_tokens: The exact budget that each banned key has spent in the aggregates. This is a cache, to
            which `Manifest.count_banned_tokens` adds keys, and which `update_tallies` keeps up to date.
    """

    workers: dict[bytes, Tally] = {}
    guests: dict[bytes, Tally] = {}
    page_delta_bytes: tuple[int, ...] = ()
    has_dropped_guests: bool = False
    banned_guest_tokens: dict[bytes, int] = {}

    def with_pages(self, history: History, num_unchanged: int) -> Tallies:
        """Return tallies with `page_delta_bytes` for `history`, whose first records are unchanged."""
        sizes = list(self.page_delta_bytes[: num_unchanged // PAGE_RECORDS])
        while len(sizes) * PAGE_RECORDS < len(history):
            page = history.get_page(len(sizes))
            sizes.append(count_delta_bytes(page))
        return msgspec.structs.replace(self, page_delta_bytes=tuple(sizes))


def count_delta_bytes(records: Iterable[Record]) -> int:
    """Return the disk space that the deltas of `records` need. A repeated delta is stored once."""
    sizes = {record.body.delta_hash: record.body.delta_bytes for record in records}
    return sum(sizes.values())


def count_aggregated_tokens(totals: dict[bytes, int], entry: Entry, sign: int) -> None:
    """If `entry` is an aggregate that counts, add or subtract the tokens of those of its guests that `totals` has."""
    if entry.removal is None and entry.record.share > 0:
        for guest in entry.record.body.aggregate or ():
            if guest.key in totals:
                totals[guest.key] += sign * guest.num_counted_tokens


def update_tallies(
    old: Tallies, left: Iterable[Entry], entered: Iterable[Entry], newest_first: Iterator[Entry]
) -> Tallies:
    """Return the tallies after a change of the history.

    Args:
        old: The tallies before the change.
        left: The entries that only the old history has.
        entered: The entries that only the new history has, oldest first.
        newest_first: The new history, backward. It is read only to replace a `latest` or a `tip` that has left.
    """
    workers = _Editor(old.workers)
    guests = _Editor(old.guests)
    has_dropped_guests = old.has_dropped_guests
    banned_guest_tokens = dict(old.banned_guest_tokens)

    def iter_bookings(entry: Entry) -> Iterator[tuple[_Editor, _Booking]]:
        body = entry.record.body
        yield workers, _Booking(body.worker, entry, body, 1)
        for guest in body.aggregate or ():
            yield guests, _Booking(guest.key, entry, body.narrow_to(guest), guest.num_updates, guest.num_excess_tokens)

    for entry in left:
        count_aggregated_tokens(banned_guest_tokens, entry, -1)
        for editor, booking in iter_bookings(entry):
            editor.subtract(booking)
    for entry in entered:
        count_aggregated_tokens(banned_guest_tokens, entry, 1)
        for editor, booking in iter_bookings(entry):
            editor.add(booking)
        if len(guests.tallies) > MAX_GUEST_TALLIES:
            guests.keep_only(_select_main_guests(guests.tallies))
            has_dropped_guests = True
    workers.drop_empty()
    guests.drop_empty()

    # Sums can be subtracted, but `latest` cannot. Whoever has lost that update needs their last remaining one.
    while workers.without_latest or workers.without_tip or guests.without_latest:
        older = next(newest_first, None)
        if older is None:
            break
        for editor, booking in iter_bookings(older):
            editor.offer_latest(booking)
            editor.offer_tip(booking)
    return Tallies(workers.tallies, guests.tallies, old.page_delta_bytes, has_dropped_guests, banned_guest_tokens)


def _select_main_guests(tallies: dict[bytes, Tally]) -> set[bytes]:
    """Return the guests with the most updates and the most recent ones, leaving room for many new keys.

    A guest that was ever established comes first. Aggregators establish few keys per hour, so a flood cannot displace
    it.
    """
    ranks = {key: (tally.was_established, tally.num_updates) for key, tally in tallies.items()}
    busiest = heapq.nlargest(MAX_GUEST_TALLIES // 2, ranks, key=ranks.__getitem__)
    newest = heapq.nlargest(MAX_GUEST_TALLIES // 4, tallies, key=lambda key: tallies[key].last_position)
    return {*busiest, *newest}


class _Booking(NamedTuple):
    """What one entry of the history adds to the tally of `key`."""

    key: bytes
    entry: Entry
    update: Update
    num_updates: int
    num_excess_tokens: int = 0

    @property
    def can_be_tip(self) -> bool:
        return self.update.timeline is not None and self.entry.removal is None and self.entry.record.share > 0


class _Editor:
    """Changes a copy of some tallies.

    Attributes:
        without_latest: The keys whose `Tally.latest` has left the history.
        without_tip: The keys whose `Tally.tip` has, or no longer counts.
    """

    def __init__(self, old: dict[bytes, Tally]) -> None:
        self.tallies = dict(old)
        self.without_latest = set[bytes]()
        self.without_tip = set[bytes]()
        self._num_offered_tips = Counter[bytes]()
        self._copied = set[bytes]()  # The other tallies are still shared with `old`, and must not change.

    def add(self, booking: _Booking) -> None:
        key, entry, update, *_ = booking
        if key not in self.tallies:
            self.tallies[key] = Tally(latest=update, last_id=entry.record.id, last_position=entry.position)
        tally = self._edit(key)
        tally.max_seq = max(tally.max_seq, update.seq)
        if update.worker != key and update.aggregate is not None and update.aggregate[0].is_established:
            tally.was_established = True
        if update.proof is not None and update.proof.invite not in tally.invites:
            tally.invites |= {update.proof.invite}
        if entry.removal == "retracted":
            tally.retracted = (*tally.retracted, entry.record.id)[-MAX_LISTED_RETRACTIONS:]
        # A sealed update takes precedence over a removed one, and then a later update over an earlier one.
        if (entry.removal is None, entry.position) >= (tally.num_records > 0, tally.last_position):
            _set_latest(tally, booking)
        if booking.can_be_tip:
            tally.max_seq_lag = max(tally.max_seq_lag, tally.max_seq - update.seq)
            if _outranks_tip(booking, tally):
                _set_tip(tally, booking)
                self.without_tip.discard(key)
        _count(tally, booking, 1)

    def subtract(self, booking: _Booking) -> None:
        key, entry, *_ = booking
        if key not in self.tallies:  # This guest's tally was dropped.
            return
        tally = self._edit(key)
        tally.retracted = tuple(other for other in tally.retracted if other != entry.record.id)
        if entry.position == tally.last_position:
            self.without_latest.add(key)
        if entry.position == tally.tip_position:
            self.without_tip.add(key)
        _count(tally, booking, -1)

    def offer_latest(self, booking: _Booking) -> None:
        """Use `booking` to replace a `latest` that has left. The caller offers the newest entries first."""
        key = booking.key
        if key in self.without_latest and (booking.entry.removal is None or self.tallies[key].num_records == 0):
            _set_latest(self.tallies[key], booking)
            self.without_latest.remove(key)

    def offer_tip(self, booking: _Booking) -> None:
        """The same for a `tip`. Its search ends once no older entry can have a higher sequence number."""
        key = booking.key
        if key not in self.without_tip or not booking.can_be_tip:
            return
        tally = self.tallies[key]
        if _outranks_tip(booking, tally):
            _set_tip(tally, booking)
        assert tally.tip is not None
        self._num_offered_tips[key] += 1
        if booking.update.seq + tally.max_seq_lag <= tally.tip.seq or self._num_offered_tips[key] == tally.num_tips:
            self.without_tip.remove(key)

    def drop_empty(self) -> None:
        """Drop the tallies without updates, and the tips that have left. Keep searching for those with a successor."""
        for key in self.without_tip:
            self.tallies[key].tip = None
            self.tallies[key].tip_position = -1
        self.without_tip = {key for key in self.without_tip if self.tallies[key].num_tips}
        for key in self._copied:
            if self.tallies[key].num_records == 0 and self.tallies[key].num_removed == 0:
                del self.tallies[key]
                self.without_latest.discard(key)

    def keep_only(self, keys: set[bytes]) -> None:
        self.tallies = {key: tally for key, tally in self.tallies.items() if key in keys}
        self.without_latest &= keys
        self._copied &= keys

    def _edit(self, key: bytes) -> Tally:
        if key not in self._copied:
            self.tallies[key] = msgspec.structs.replace(self.tallies[key])
            self._copied.add(key)
        return self.tallies[key]


def _count(tally: Tally, booking: _Booking, sign: int) -> None:
    def shift(total: int, amount: int) -> int:
        # A guest's tally that has started again from zero lacks the older aggregates, which may still be subtracted.
        return max(0, total + sign * amount)

    _, entry, update, num_updates, num_excess_tokens = booking
    if entry.removal is not None:
        tally.num_removed = shift(tally.num_removed, num_updates)
        return
    tally.num_records = shift(tally.num_records, 1)
    tally.num_tips = shift(tally.num_tips, booking.can_be_tip)
    tally.num_rounds = shift(tally.num_rounds, update.ends_round)
    tally.num_updates = shift(tally.num_updates, num_updates)
    tally.num_tokens = shift(tally.num_tokens, update.num_tokens)
    if entry.record.share == 0:
        tally.num_discarded = shift(tally.num_discarded, num_updates)
        tally.num_discarded_tokens = shift(tally.num_discarded_tokens, update.num_tokens)
        return
    tally.num_excess_tokens = shift(tally.num_excess_tokens, num_excess_tokens)
    if entry.record.share < FULL_SHARE:
        tally.num_averaged = shift(tally.num_averaged, num_updates)


def _set_latest(tally: Tally, booking: _Booking) -> None:
    tally.latest = booking.update
    tally.last_id = booking.entry.record.id
    tally.last_position = booking.entry.position


def _outranks_tip(booking: _Booking, tally: Tally) -> bool:
    return tally.tip is None or (booking.update.seq, booking.entry.position) >= (tally.tip.seq, tally.tip_position)


def _set_tip(tally: Tally, booking: _Booking) -> None:
    tally.tip = Tip.of(booking.update)
    tally.tip_position = booking.entry.position


def get_order(update: Update) -> tuple[int, int]:
    """Return the key by which the latest of one worker's updates is the greatest."""
    return update.seq, update.round
