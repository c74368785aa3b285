"""The record set: an observed-remove set (OR-Set) of signed weight updates.

A *record* is either a contribution, which adds a weight update to the model, or a retraction, which lists the ids of
contributions to remove. These are the add and remove operations of the OR-Set (Shapiro et al. 2011, "A comprehensive
study of convergent and commutative replicated data types"). The *author* of a record is the public key that signed it.
Each author gives its records consecutive sequence numbers.

A contribution is *visible* if it counts toward the model. It is visible unless one of these holds:

- Its author signed another record with the contribution's sequence number. This conflict is called an *equivocation*.
- It was retracted by its author, or by a *retractor* (an author who is allowed to retract any contribution).
- Its author signed two retractions that share a sequence number. This hides all of that author's contributions.

Visibility depends only on which records are in the set, not on their order of arrival. A new record can hide a
contribution, but cannot make a hidden one visible again (docs/decisions/020-monotonic-hiding.md).

That rule has one exception, because the set keeps at most two records per author and sequence number. If a retractor
signs three retractions that share a number, the set drops one of the three. The contributions listed in the dropped
retraction can then become visible again.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import filterfalse

from blake3 import blake3

from spikemesh.crdt.context import CausalContext
from spikemesh.crdt.records import ContextEntry, Contribution, Record, Retraction

Log = Mapping[int, tuple[Record, ...]]
"""One author's records by sequence number. Two records with the same number prove an equivocation."""

ID_DIGITS = 64
"""Number of hexadecimal digits in an author's public key."""
BRANCH_DIGEST_BYTES = 16

MAX_RECORDS_PER_SEQ = 2
"""The number of records kept per author and sequence number.

Two are enough to prove an equivocation, and the limit stops a malicious author from filling the memory. If the author
signs more, every node keeps the same two, by preferring retractions to contributions and then smaller ids to larger.
"""


Slot = tuple[Record, ...]
"""The records stored for one author and sequence number."""


@dataclass(frozen=True)
class _Visibility:
    """The visible contributions of a record set, and the state needed to update them incrementally."""

    visible: Mapping[bytes, Contribution] = field(default_factory=dict)
    retracted_by: Mapping[bytes, frozenset[bytes]] = field(default_factory=dict)
    """Maps a contribution's id to the authors who retracted it. A retraction can arrive before its contribution."""
    banned: frozenset[bytes] = frozenset()
    """Authors whose contributions are all hidden, because they signed two retractions with one sequence number."""

    def apply(self, changes: Iterable[tuple[Slot, Slot]], retractors: frozenset[bytes]) -> _Visibility:
        """Return the visibility after `changes`. Each change is a pair of one slot's old and new records."""
        visible, retracted_by, banned = dict(self.visible), dict(self.retracted_by), set(self.banned)
        affected_ids: set[bytes] = set()
        for before, after in changes:
            for record in before:
                visible.pop(record.id, None)
            retractions = [record.body for record in after if isinstance(record.body, Retraction)]
            for retraction in retractions:
                for target in retraction.targets:
                    retracted_by[target] = retracted_by.get(target, frozenset()) | {retraction.author}
                affected_ids.update(retraction.targets)
            if len(retractions) > 1:
                banned.add(after[0].author)
            for record in after:
                if len(after) == 1 and isinstance(record.body, Contribution) and record.author not in banned:
                    visible[record.id] = record.body
                    affected_ids.add(record.id)
        for record_id in affected_ids & retracted_by.keys() & visible.keys():
            if retracted_by[record_id] & {visible[record_id].author, *retractors}:
                del visible[record_id]
        if banned != self.banned:
            visible = {record_id: body for record_id, body in visible.items() if body.author not in banned}
        return _Visibility(visible, retracted_by, frozenset(banned))


@dataclass(frozen=True, eq=False)
class RecordSet:
    """An immutable set of records whose signatures have been verified.

    Attributes:
        retractors: Authors who may retract any contribution. Other authors may retract only their own contributions.
        logs: The records, by author and sequence number.
    """

    retractors: frozenset[bytes] = frozenset()
    logs: Mapping[bytes, Log] = field(default_factory=dict)

    def insert(self, records: Iterable[Record]) -> RecordSet:
        """Return a set that also contains `records`, or this set itself if they add nothing."""
        logs: dict[bytes, Log] = dict(self.logs)
        new_logs: dict[bytes, dict[int, tuple[Record, ...]]] = {}
        changes: list[tuple[Slot, Slot]] = []
        for record in records:
            log = new_logs.get(record.author, logs.get(record.author, {}))
            slot = log.get(record.seq, ())
            new_slot = _insert_into_slot(slot, record)
            if new_slot is not slot:
                if record.author not in new_logs:
                    new_logs[record.author] = dict(log)
                new_logs[record.author][record.seq] = new_slot
                changes.append((slot, new_slot))
        if not new_logs:
            return self
        logs.update(new_logs)
        result = RecordSet(self.retractors, logs)
        result.log_digests.update(self.log_digests)
        for author in new_logs:
            result.log_digests.pop(author, None)
        # Derive the new set's cached properties from this set's. Recomputing them would mean scanning all records.
        cache = vars(result)
        cache["_size"] = self._size + sum(len(after) - len(before) for before, after in changes)
        if len(logs) == len(self.logs):
            cache["_authors"] = self._authors
        if not any(self._evicts_retraction(*change) for change in changes):
            cache["_visibility"] = self._visibility.apply(changes, self.retractors)
        return result

    def join(self, other: RecordSet) -> RecordSet:
        """Return the union of both sets, without modifying either."""
        if self.retractors != other.retractors:
            raise ValueError("cannot join record sets of different runs: their retractors differ")
        return self.insert(other)

    def __iter__(self) -> Iterator[Record]:
        for author in sorted(self.logs):
            for seq in sorted(self.logs[author]):
                yield from self.logs[author][seq]

    def __len__(self) -> int:
        return self._size

    @cached_property
    def _size(self) -> int:
        return sum(len(slot) for log in self.logs.values() for slot in log.values())

    def __contains__(self, record: Record) -> bool:
        return any(other.id == record.id for other in self.logs.get(record.author, {}).get(record.seq, ()))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, RecordSet):
            return NotImplemented
        return self.retractors == other.retractors and self.digest == other.digest

    def __hash__(self) -> int:
        return hash(self.digest)

    def __le__(self, other: RecordSet) -> bool:
        return self.join(other) == other

    @cached_property
    def context(self) -> CausalContext:
        """The `(author, sequence number)` pairs of all records in the set."""
        return CausalContext.from_entries(ContextEntry(author, 0, tuple(log)) for author, log in self.logs.items())

    @cached_property
    def equivocations(self) -> tuple[tuple[Record, ...], ...]:
        """The groups of records that share an author and a sequence number."""
        return tuple(slot for log in self.logs.values() for slot in log.values() if len(slot) > 1)

    @property
    def visible(self) -> Mapping[bytes, Contribution]:
        """The contributions that are added to the model, by record id."""
        return self._visibility.visible

    @property
    def retracted_by(self) -> Mapping[bytes, frozenset[bytes]]:
        """A mapping from a contribution's id to the authors who signed a retraction of that contribution.

        The mapping includes contributions that have not arrived yet. It also includes authors who were not allowed to
        retract the contribution. Use `visible` to check whether a retraction took effect.
        """
        return self._visibility.retracted_by

    @cached_property
    def _visibility(self) -> _Visibility:
        changes = (((), slot) for log in self.logs.values() for slot in log.values())
        return _Visibility().apply(changes, self.retractors)

    def _evicts_retraction(self, before: Slot, after: Slot) -> bool:
        """Return whether a change pushed a retractor's retraction out of its slot.

        This can happen when a retractor signs a third retraction with the same sequence number. `_Visibility.apply`
        cannot undo a retraction, so visibility must then be recomputed from scratch.
        """
        return any(
            record.author in self.retractors and isinstance(record.body, Retraction) and record not in after
            for record in before
        )

    @cached_property
    def num_visible(self) -> Mapping[bytes, int]:
        """The number of visible contributions of each author."""
        return Counter(contribution.author for contribution in self.visible.values())

    def iter_records(self, author: bytes) -> Iterator[Record]:
        """Iterate over the records of `author`, in no particular order."""
        return (record for slot in self.logs.get(author, {}).values() for record in slot)

    def find_latest_contribution(self, author: bytes) -> Contribution | None:
        """Return the author's visible contribution with the largest sequence number, if any."""
        log = self.logs.get(author, {})
        records = (record for seq in sorted(log, reverse=True) for record in log[seq])
        return next((self.visible[record.id] for record in records if record.id in self.visible), None)

    @cached_property
    def log_digests(self) -> dict[bytes, bytes]:
        """The cache of `log_digest`, by author."""
        return {}

    def log_digest(self, author: bytes) -> bytes:
        """Return the hash of the author's record ids in sequence order."""
        digest = self.log_digests.get(author)
        if digest is None:
            log = self.logs[author]
            ids = b"".join(record.id for seq in sorted(log) for record in log[seq])
            digest = self.log_digests[author] = blake3(ids).digest()
        return digest

    def last_seq(self, author: bytes) -> int:
        """Return the largest sequence number of `author`, or 0 if there is none."""
        return max(self.logs.get(author, {}), default=0)

    def coverage(self, author: bytes) -> ContextEntry:
        """Return the sequence numbers stored for `author`, who must have at least one record."""
        (entry,) = CausalContext.from_entries([ContextEntry(author, 0, tuple(self.logs[author]))]).entries()
        return entry

    def authors(self, prefix: str = "") -> list[bytes]:
        """Return the sorted authors whose public keys, written in hexadecimal, start with `prefix`."""
        start = bisect_left(self._authors, bytes.fromhex(prefix.ljust(ID_DIGITS, "0")))
        if start == len(self._authors) or not self._authors[start].hex().startswith(prefix):
            return []  # Fast path: most prefixes that a peer can send match no author.
        return self._authors[start : bisect_right(self._authors, bytes.fromhex(prefix.ljust(ID_DIGITS, "f")), start)]

    def branch_digest(self, prefix: str) -> bytes:
        """Return a 16-byte digest of the records of all authors whose hexadecimal keys start with `prefix`.

        Two nodes compare these digests to find where their sets differ. 16 bytes are enough: an attacker would need
        about 2**64 hashes to find a collision, and the collision would end as soon as one of these authors adds a
        record.
        """
        digest = self._branch_digests.get(prefix)
        if digest is None:
            digest = self._branch_digests[prefix] = self._hash_authors(self.authors(prefix))[:BRANCH_DIGEST_BYTES]
        return digest

    @cached_property
    def digest(self) -> bytes:
        """The 32-byte digest of all records. Equal sets have equal digests."""
        return self._hash_authors(self._authors)

    @cached_property
    def _authors(self) -> list[bytes]:
        return sorted(self.logs)

    @cached_property
    def _branch_digests(self) -> dict[str, bytes]:
        return {}

    def _hash_authors(self, authors: list[bytes]) -> bytes:
        cache = self.log_digests
        entries = [author + (cache.get(author) or self.log_digest(author)) for author in authors]
        return blake3(b"".join(entries)).digest()


def diff_keys(before: Mapping[bytes, object], after: Mapping[bytes, object]) -> tuple[list[bytes], list[bytes]]:
    """Return the keys that are only in `after`, and the keys that are only in `before`."""
    added_keys = [*filterfalse(before.__contains__, after)]
    removed_keys = [] if len(before) + len(added_keys) == len(after) else [*filterfalse(after.__contains__, before)]
    return added_keys, removed_keys


def _insert_into_slot(slot: Slot, record: Record) -> Slot:
    """Return `slot` with `record` inserted, or `slot` itself if `record` is a duplicate or is not among those kept."""
    if any(other.id == record.id for other in slot):
        return slot
    new_slot = sorted((*slot, record), key=lambda r: (isinstance(r.body, Contribution), r.id))[:MAX_RECORDS_PER_SEQ]
    return tuple(new_slot) if record in new_slot else slot
