"""Keep what an aggregator knows about each key. See docs/design/aggregation.md.

A key's reputation shows whether its work helps, in comparison with its peers. It is *established* from its first update
that is used, until one fails screening.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from statistics import fmean

from msgspec.structs import replace

from spikemesh.public.screening.peers import find_typical
from spikemesh.public.screening.scores import MAX_SCORE, cap_score
from spikemesh.swarm.codec.records import MAX_ENTRY_NAME_BYTES
from spikemesh.swarm.crdt import AggregateEntry, Update

REPUTATION_RATE = 1 / 3
"""The weight of the latest round in a reputation, which starts at the score of the first round."""

MIN_TRUST = 1 / 4
"""The updates of a key with less trust are not used."""

MIN_TRUST_RANGE = 5.0
"""Trust reaches 0 at least this far below the typical reputation. On a plateau, smaller differences are chance."""

MAX_KEYS = 8192
"""An aggregator knows this many established keys, and as many new ones. It forgets the longest silent first."""


@dataclass
class Standings:
    """What an aggregator knows about its guests' keys.

    Attributes:
        num_fragments: The number of scores that a key gets in a round.
        guests: The latest entry of each key. The most recently seen key comes last.
        first_scores: The scores of each key that has not been scored for a whole round yet.
        demoted: The keys that have lost their standing here, and that no aggregate has reported yet.
        typical: The typical reputation of the peers.
    """

    num_fragments: int = 1
    guests: dict[bytes, AggregateEntry] = field(default_factory=dict)
    first_scores: dict[bytes, tuple[float, ...]] = field(default_factory=dict)
    demoted: set[bytes] = field(default_factory=set)
    typical: float = MAX_SCORE

    def copy(self) -> Standings:
        return dataclasses.replace(
            self, guests=dict(self.guests), first_scores=dict(self.first_scores), demoted=set(self.demoted)
        )

    def get(self, key: bytes) -> AggregateEntry:
        """Return the entry of `key`. An unknown key is new, and has the reputation 0."""
        return self.guests.get(key) or AggregateEntry(key=key, seq=0, round=0, num_updates=0, num_tokens=0)

    def get_peers(self, keys: Iterable[bytes]) -> list[AggregateEntry]:
        """Return the entries of those `keys` that have tokens. Without the rejected ones, the bar would keep rising."""
        return [guest for guest in map(self.get, keys) if guest.num_counted_tokens]

    def adopt(self, entries: Sequence[AggregateEntry]) -> None:
        """Adopt what an aggregate says about its guests, unless this node has judged a later update of theirs."""
        for entry in entries:
            if entry.seq > self.get(entry.key).seq:
                self._store(replace(entry, reputation=cap_score(entry.reputation), proven_tokens=0, speed=0, step=0))
                self.first_scores.pop(entry.key, None)
        self.forget_oldest()

    def add_update(self, update: Update, num_tokens: int) -> None:
        """Make `update` the latest one of its signer. It earns credit for `num_tokens`."""
        key = update.signer
        if key not in self.guests:
            self.first_scores[key] = ()
        guest = self.get(key)
        name = update.name.encode()[:MAX_ENTRY_NAME_BYTES].decode(errors="ignore")
        seq = max(guest.seq, update.seq)
        guest = replace(guest, seq=seq, round=update.round, num_updates=1, name=name)
        self._store(replace(guest, num_tokens=num_tokens, num_excess_tokens=0))

    def limit_tokens(self, key: bytes, max_tokens: int) -> None:
        """Let the latest update of `key` count for at most `max_tokens`. Its credit stays whole."""
        guest = self.get(key)
        self._store(replace(guest, num_excess_tokens=max(0, guest.num_tokens - max_tokens)))

    def add_score(self, key: bytes, score: float, size: float) -> None:
        """Add the `score` of the latest update of `key` to its reputation."""
        self._store(replace(self.get(key), reputation=self._compute_reputation(key, score), size=size))

    def _compute_reputation(self, key: bytes, score: float) -> float:
        """Return the reputation of `key` after one more score.

        Scores count standard deviations, so n fragments together score sqrt(n) times their mean (Stouffer's method).
        Each is capped alone, or one good fragment could hide several of noise.
        """
        if key not in self.first_scores:
            rate = 1 - (1 - REPUTATION_RATE) ** (1 / self.num_fragments)
            reputation = self.guests[key].reputation
            return float(reputation + rate * (cap_score(math.sqrt(self.num_fragments) * score) - reputation))

        scores = (*self.first_scores.pop(key), score)
        if len(scores) < self.num_fragments:
            self.first_scores[key] = scores
        return fmean(cap_score(math.sqrt(len(scores)) * each) for each in scores)

    def compare_with(self, active_keys: Iterable[bytes]) -> None:
        """Take the typical reputation from the peers among the `active_keys`. Without any, it stays as it was."""
        if peers := self.get_peers(active_keys):
            typical = find_typical(((peer.reputation, peer.num_counted_tokens) for peer in peers), expected=MAX_SCORE)
            self.typical = max(typical, 0.0)  # Not even a majority may go uphill.

    def compute_trust(self, key: bytes) -> float:
        """Return 1 for the typical reputation or a better one. It falls linearly, to 0 for the reputation of noise."""
        shortfall = max(0.0, self.typical - self.get(key).reputation)
        return 1 - shortfall / max(self.typical, MIN_TRUST_RANGE)

    def establish(self, key: bytes) -> None:
        self._store(replace(self.get(key), is_established=True))

    def demote(self, key: bytes) -> None:
        """Make a key new again."""
        if self.get(key).is_established:
            self.demoted.add(key)
        self._store(replace(self.get(key), is_established=False))

    def condemn(self, key: bytes) -> None:
        """Demote a harmful key. It also loses its reputation, which its scores do not justify."""
        self.demote(key)
        self.first_scores.pop(key, None)
        self._store(replace(self.get(key), reputation=-MAX_SCORE))

    def forget_oldest(self) -> None:
        """Bound the tables. New keys displace only new keys, so that a flood costs nobody their status."""
        if len(self.guests) <= MAX_KEYS:
            return
        for is_established in (False, True):
            keys = [key for key, guest in self.guests.items() if guest.is_established == is_established]
            for key in keys[:-MAX_KEYS]:
                del self.guests[key]
                self.first_scores.pop(key, None)
                self.demoted.discard(key)

    def _store(self, guest: AggregateEntry) -> None:
        self.guests.pop(guest.key, None)
        self.guests[guest.key] = guest
