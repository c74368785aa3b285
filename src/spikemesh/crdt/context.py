"""The causal context, a version vector that allows gaps. It tracks which records a node has seen.

A record is a signed message that adds or removes a weight update. Its *author* is the public key that signed it. Each
author numbers its records 1, 2, 3 and so on, so an author and a sequence number identify a record.

See Preguiça et al. 2010, "Dotted version vectors", and Almeida, Shoker and Baquero 2018, "Delta state replicated data
types".
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from spikemesh.crdt.records import ContextEntry


@dataclass(frozen=True)
class CausalContext:
    """An immutable set of `(author, sequence number)` pairs.

    For each author, the set stores a *prefix* `n`, which means that all of 1..n were seen. It also stores the *extras*,
    which are the numbers seen after the first gap. For example, {1, 2, 3, 7} has the prefix 3 and the extra 7.
    """

    _seen: Mapping[bytes, tuple[int, frozenset[int]]] = field(default_factory=dict)

    @classmethod
    def from_entries(cls, entries: Iterable[ContextEntry]) -> CausalContext:
        """Create the union of `entries`. They may be unsorted, and several may have the same author."""
        by_author: dict[bytes, tuple[int, frozenset[int]]] = {}
        for entry in entries:
            prefix, extras = by_author.get(entry.author, (0, frozenset()))
            union = _compact(max(prefix, entry.prefix), extras | frozenset(entry.extras))
            if union != (0, frozenset()):
                by_author[entry.author] = union
        return cls(by_author)

    def entries(self) -> tuple[ContextEntry, ...]:
        """Return one entry per author, sorted by the author's key, with the extras in ascending order."""
        return tuple(
            ContextEntry(author, prefix, tuple(sorted(extras)))
            for author, (prefix, extras) in sorted(self._seen.items())
            if prefix or extras
        )

    def prefix(self, author: bytes) -> int:
        """Return the largest `n` such that the author's sequence numbers 1..n were all seen."""
        return self._seen.get(author, (0, frozenset()))[0]

    def last_seq(self, author: bytes) -> int:
        """Return the largest sequence number seen from `author`, or 0 if there is none."""
        prefix, extras = self._seen.get(author, (0, frozenset()))
        return max(extras, default=prefix)

    def authors(self) -> frozenset[bytes]:
        """Return the authors with at least one sequence number."""
        return frozenset(self._seen)

    def __contains__(self, author_and_seq: tuple[bytes, int]) -> bool:
        author, seq = author_and_seq
        prefix, extras = self._seen.get(author, (0, frozenset()))
        return 0 < seq <= prefix or seq in extras

    def add(self, author: bytes, seq: int) -> CausalContext:
        """Return a new context that also contains `(author, seq)`."""
        return self.join(CausalContext({author: _compact(0, frozenset((seq,)))}))

    def join(self, other: CausalContext) -> CausalContext:
        """Return the union of both contexts, without modifying either."""
        by_author = dict(self._seen)
        for author, (prefix, extras) in other._seen.items():
            existing = by_author.get(author)
            by_author[author] = (
                (prefix, extras) if existing is None else _compact(max(prefix, existing[0]), extras | existing[1])
            )
        return CausalContext(by_author)

    def __le__(self, other: CausalContext) -> bool:
        return self.join(other) == other


def _compact(prefix: int, extras: frozenset[int]) -> tuple[int, frozenset[int]]:
    """Extend the prefix by the extras that directly follow it, so that each set has one representation."""
    while prefix + 1 in extras:
        prefix += 1
    return prefix, frozenset(seq for seq in extras if seq > prefix)
