"""The manifest: a sealer's signed statement of the history, of which of its updates count, and of their sum.

A manifest holds only the hashes of the history's pages and of the sum's chunks. `ManifestBody` is what is signed,
`SignedManifest` adds the encoding, and `Manifest` adds access to the history.

Manifests are never merged. The one with the highest `Rank` wins. Each names a history reset, and must repeat that
reset's removals. See docs/design/membership.md.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import groupby, pairwise

import msgspec
from blake3 import blake3

from spikemesh.swarm.crdt.history import INDEX_BYTES_PER_RECORD, BlobRef, History
from spikemesh.swarm.crdt.records import FULL_SHARE, Genesis, Record
from spikemesh.swarm.crdt.tallies import Entry, RemovalReason, Tallies, count_aggregated_tokens, update_tallies
from spikemesh.swarm.crdt.timelines import Tip
from spikemesh.utils.coordinates import count_chunks

MAX_POINTS = 100
"""A longer curve is thinned, so that manifests do not grow with the length of a run."""

RISEN_LOSS_RATIO = 1.03
"""A validation loss above this multiple of the best one has *risen*."""


class CurvePoint(msgspec.Struct, frozen=True, kw_only=True, array_like=True, forbid_unknown_fields=True):
    """A point of the validation curve: the merged model's loss on the run's validation set.

    A sealer signs each point, and each manifest repeats the points of the one before it. Every node that has the
    current manifest thus has the whole curve. See docs/design/datasets.md.

    Attributes:
        num_tokens: The tokens of the updates that counted in the model.
        loss_nats: The model's loss on the validation set, in nats per byte.
        digest: The model's digest, by which anybody who has the same model can tell that the point is about it.
        signer: The public key of the sealer that has measured the loss.
        signature: That sealer's signature of the run id and the other fields. It keeps the signer of a later manifest
            from changing the point, or from making up points that would survive its own removal.
    """

    num_tokens: int
    loss_nats: float
    digest: bytes
    signer: bytes
    signature: bytes = b""


Curve = tuple[CurvePoint, ...]
"""Points in the order of their strictly ascending tokens."""


def get_scored_tokens(curve: Curve) -> int:
    """Return the tokens of the last point, or 0 if there is none."""
    return curve[-1].num_tokens if curve else 0


def extend_curve(curve: Curve, new_points: Iterable[CurvePoint]) -> Curve:
    """Append points to a curve, and thin it to `MAX_POINTS`. Thinning keeps the first and the last point.

    A new point replaces those with as many tokens or more, because the run has lost updates since they were measured.
    """
    points = list(curve)
    for point in new_points:
        while points and points[-1].num_tokens >= point.num_tokens:
            points.pop()
        points.append(point)

    def measure_gap(index: int) -> int:
        return points[index + 1].num_tokens - points[index - 1].num_tokens

    # Drop the point that leaves the smallest gap, so that the others stay spread over the whole run.
    while len(points) > MAX_POINTS:
        del points[min(range(1, len(points) - 1), key=measure_gap)]
    return tuple(points)


class Removal(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Marks the positions from `start` up to `stop` of the history as removed from the model."""

    start: int
    stop: int
    reason: RemovalReason


class ShareRange(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The shares of consecutive updates of the history, one byte each, from the position `start` on."""

    start: int
    shares: bytes

    @property
    def stop(self) -> int:
        return self.start + len(self.shares)


class ResetRef(msgspec.Struct, frozen=True, order=True, array_like=True, forbid_unknown_fields=True):
    """Names a history reset, and orders it among the others of its run.

    The number of removed sealers is compared first. Otherwise, an admin who works from a backup could sign a reset that
    wins although it keeps the forgeries of a sealer who has been removed since.
    """

    num_removed_sealers: int
    number: int
    id: bytes


class ManifestBody(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The content of a manifest.

    Attributes:
        run_id: Hash of the run's genesis.
        signer: The public key of a sealer or, for the first manifest on a history reset, the admin key.
        reset: The reset that this manifest extends.
        rollback_id: A number that changes with each rollback. An update outside the history counts only if it has it.
        removals: The reset's removals: disjoint ranges of the history, ascending.
        shares: The shares below `FULL_SHARE`, which the updates of a partition have: disjoint ranges, ascending.
        num_updates: Length of the history.
        pages: The pages of the history, in order.
        chunks: The compressed chunks of the sum of the sealed updates. A chunk of zeros has no bytes.
        buffers: The buffers without the tail's updates. None if they all have their initial values.
        curve: The validation curve. Read it through `RecordSet.curve`, which leaves out the points that do not count.
    """

    run_id: bytes
    signer: bytes
    reset: ResetRef
    rollback_id: int
    removals: tuple[Removal, ...]
    shares: tuple[ShareRange, ...] = ()
    num_updates: int
    pages: tuple[BlobRef, ...]
    chunks: tuple[BlobRef, ...]
    buffers: BlobRef | None = None
    curve: Curve = ()

    @property
    def pages_and_buffers(self) -> tuple[BlobRef, ...]:
        """The files that whoever offers this manifest must have. Unlike chunks, they do not follow from deltas."""
        return self.pages if self.buffers is None else (*self.pages, self.buffers)

    def get_share(self, position: int) -> int:
        """Return the share of the update at this position of the history."""
        index = bisect_right(self.shares, position, key=lambda span: span.start)
        if index == 0:
            return FULL_SHARE
        span = self.shares[index - 1]
        return span.shares[position - span.start] if position < span.stop else FULL_SHARE

    def with_shares(self, changes: Mapping[int, int]) -> ManifestBody:
        """Return a body in which the updates at some positions have other shares."""
        if not changes:
            return self
        first = min(changes)
        unchanged = [span for span in self.shares if span.stop < first]
        shares = dict[int, int]()
        for span in self.shares[len(unchanged) :]:
            shares.update(enumerate(span.shares, span.start))
        shares.update(changes)

        # Consecutive positions have the same distance from their number in the list, and form one range.
        positions = sorted(position for position, share in shares.items() if share != FULL_SHARE)
        changed = []
        for _, numbered in groupby(enumerate(positions), key=lambda item: item[1] - item[0]):
            consecutive = [position for _, position in numbered]
            changed.append(ShareRange(consecutive[0], bytes(shares[position] for position in consecutive)))
        return msgspec.structs.replace(self, shares=(*unchanged, *changed))

    def find_changed_shares(self, other: ManifestBody, stop: int) -> list[int]:
        """Return the positions below `stop` to which `other` gives another share, ascending."""
        spans = set(self.shares).symmetric_difference(other.shares)
        positions = {position for span in spans for position in range(span.start, min(span.stop, stop))}
        return sorted(position for position in positions if self.get_share(position) != other.get_share(position))


class Rank(msgspec.Struct, frozen=True, order=True, array_like=True, forbid_unknown_fields=True):
    """Orders all manifests of a run. The reset comes first, so that no history is long enough to undo a decision.

    `scored_tokens` are the tokens of the validation curve's last point. They let a sealer publish the last point of a
    run, although no update is left to seal with it.
    """

    reset: ResetRef
    num_updates: int
    scored_tokens: int
    id: bytes


LOWEST_RANK = Rank(ResetRef(0, 0, bytes(32)), 0, 0, bytes(32))


@dataclass(frozen=True)
class SignedManifest:
    """A manifest whose signature has been verified. `wire` is its encoding, and `id` is the hash of `wire`."""

    id: bytes
    body: ManifestBody
    wire: bytes

    @cached_property
    def rank(self) -> Rank:
        return Rank(self.body.reset, self.body.num_updates, get_scored_tokens(self.body.curve), self.id)

    @cached_property
    def blobs(self) -> Mapping[bytes, int]:
        """The size of each page, of the buffers and of each nonzero chunk, by hash."""
        refs = (*self.body.pages_and_buffers, *self.body.chunks)
        return {blob.hash: blob.num_bytes for blob in refs if blob.num_bytes}

    @cached_property
    def history_bytes(self) -> int:
        """The disk space that the history's pages and their index take."""
        return sum(page.num_bytes for page in self.body.pages) + INDEX_BYTES_PER_RECORD * self.body.num_updates


@dataclass(frozen=True, eq=False)
class Manifest:
    """A manifest together with its history.

    Attributes:
        known_tallies: The history's totals per worker (`tallies`), if they are known without reading all of it.
    """

    signed: SignedManifest
    history: History = field(default_factory=History)
    known_tallies: Tallies | None = None

    @classmethod
    def initial(cls, genesis: Genesis, run_id: bytes) -> Manifest:
        """Return the empty manifest of a new run. It needs no signature, so its `wire` is empty."""
        body = ManifestBody(
            run_id=run_id,
            signer=genesis.admin,
            reset=ResetRef(0, 0, run_id),
            rollback_id=0,
            removals=(),
            num_updates=0,
            pages=(),
            chunks=(BlobRef.describe(b""),) * count_chunks(genesis.num_coordinates),
        )
        return cls(SignedManifest(LOWEST_RANK.id, body, b""))

    @property
    def body(self) -> ManifestBody:
        return self.signed.body

    @property
    def rank(self) -> Rank:
        return self.signed.rank

    def get_removal(self, position: int) -> RemovalReason | None:
        """Return why the update at this position was removed, or None if it is sealed."""
        index = bisect_right(self.body.removals, position, key=lambda removal: removal.start)
        if index == 0:
            return None
        removal = self.body.removals[index - 1]
        return removal.reason if position < removal.stop else None

    def is_visible(self, record_id: bytes) -> bool:
        """Return whether the update with this id is sealed."""
        return any(self.get_removal(position) is None for position in self.history.find_id(record_id))

    def find_visible(self, record_id: bytes) -> Record | None:
        """Return the sealed update with this id, which has its share."""
        for position in self.history.find_id(record_id):
            if self.get_removal(position) is None:
                return self.get_entry(position).record
        return None

    def leaves_room_for(self, record: Record) -> bool:
        """Return whether the history and the rollback id allow `record` to count in addition to the sealed updates.

        A signer's delta cannot count again, unless it was rolled back and the worker has repeated its round. The same
        delta from another signer does count, because nobody can tell which of the two is the copy.

        An aggregate may repeat a delta, because an aggregator sends an empty one whenever it only lists its guests.
        """
        if record.body.rollback_id != self.body.rollback_id or self.history.find_id(record.id):
            return False
        if record.body.aggregate is not None:
            return True
        entries = map(self.get_entry, self.history.find_delta(record.body.delta_hash))
        own_entries = (entry for entry in entries if entry.record.body.signer == record.body.signer)
        return all(entry.removal == "rolled back" for entry in own_entries)

    def count_sealed(self, start: int = 0) -> int:
        """Return the number of sealed updates from position `start` on."""
        num_removed = sum(max(0, removal.stop - max(start, removal.start)) for removal in self.body.removals)
        return self.body.num_updates - start - num_removed

    @cached_property
    def num_visible(self) -> int:
        """The number of sealed updates."""
        return self.count_sealed()

    def get_entry(self, position: int) -> Entry:
        """Return the update at this position of the history, with its share."""
        return self._make_entry(position, self.history[position])

    def _make_entry(self, position: int, record: Record) -> Entry:
        return Entry(position, record.with_share(self.body.get_share(position)), self.get_removal(position))

    def iter_entries(self, start: int = 0) -> Iterator[Entry]:
        """Yield the history from position `start` on."""
        records = self.history.iter_range(start, len(self.history))
        for position, record in enumerate(records, start):
            yield self._make_entry(position, record)

    def iter_backward(self, start: int = 0, stop: int | None = None) -> Iterator[Entry]:
        """Yield the history from position `start` up to `stop`, newest first."""
        for position in reversed(range(start, len(self.history) if stop is None else stop)):
            yield self.get_entry(position)

    def iter_differences(self, other: Manifest) -> Iterator[Entry]:
        """Yield the entries that `other` does not have. This reads only the pages that hold them."""
        num_common = self.history.count_common(other.history)
        # In the common start, only shares and removals can differ.
        positions = set(self.body.find_changed_shares(other.body, num_common))
        if self.body.removals != other.body.removals:
            # Between two adjacent edges, neither side's status changes.
            removals = (*self.body.removals, *other.body.removals)
            edges = {min(edge, num_common) for removal in removals for edge in (removal.start, removal.stop)}
            for start, stop in pairwise(sorted(edges)):
                if self.get_removal(start) != other.get_removal(start):
                    positions.update(range(start, stop))
        yield from map(self.get_entry, sorted(positions))
        yield from self.iter_entries(num_common)

    def iter_changed(self, other: Manifest) -> Iterator[Record]:
        """Yield the sealed updates that `other` may lack or give another share, in order and once each.

        A dishonest sealer could otherwise list an update many times, so that retracting it would subtract it as often.
        """
        seen = set[bytes]()
        for _, record, removal in self.iter_differences(other):
            if removal is None and record.id not in seen:
                seen.add(record.id)
                yield record

    def iter_gained(self, other: Manifest) -> Iterator[Record]:
        """Yield the updates that this manifest seals and `other` does not, in order and once each."""
        return (record for record in self.iter_changed(other) if not other.is_visible(record.id))

    @cached_property
    def tallies(self) -> Tallies:
        """The totals of the history."""
        if self.known_tallies is not None:
            return self.known_tallies
        tallies = update_tallies(Tallies(), (), self.iter_entries(), self.iter_backward())
        return tallies.with_pages(self.history, 0)

    @cached_property
    def tips(self) -> Mapping[bytes, Tip]:
        """Each worker's newest sealed update that counts."""
        return {key: tally.tip for key, tally in self.tallies.workers.items() if tally.tip is not None}

    def count_banned_tokens(self, banned: Set[bytes]) -> int:
        """Return the budget that these members and guests have spent in the sealed updates whose share is not 0.

        The result is exact. If guests' tallies have been dropped, that takes one pass over the history for a new ban.
        """
        tallies = self.tallies
        num_tokens = sum(tallies.workers[key].num_counting_tokens for key in banned if key in tallies.workers)
        if not tallies.has_dropped_guests:
            guests = [tallies.guests[key] for key in banned if key in tallies.guests]
            return num_tokens + sum(guest.num_counting_tokens - guest.num_excess_tokens for guest in guests)

        new_totals = {key: 0 for key in banned if key not in tallies.banned_guest_tokens}
        if new_totals:
            for entry in self.iter_entries():
                count_aggregated_tokens(new_totals, entry, 1)
            tallies.banned_guest_tokens.update(new_totals)
        return num_tokens + sum(tallies.banned_guest_tokens[key] for key in banned)

    def with_tallies_from(self, other: Manifest) -> Manifest:
        """Return this manifest with tallies that are computed from those of `other`, and from what has changed."""
        left = other.iter_differences(self)
        entered = self.iter_differences(other)
        tallies = update_tallies(other.tallies, left, entered, self.iter_backward())
        num_common = self.history.count_common(other.history)
        return replace(self, known_tallies=tallies.with_pages(self.history, num_common))


def hash_removals(removals: tuple[Removal, ...]) -> bytes:
    return blake3(msgspec.msgpack.encode(removals)).digest()
