"""Judge each key by its reputation, in comparison with its peers.

Keys are free, so every key starts as new, and becomes established through good scores. See
docs/design/aggregation.md.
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
"""A key with less trust is not used, and is no longer established."""

MIN_TRUST_RANGE = 5.0
"""Trust reaches 0 at least this far below the typical reputation. On a plateau, smaller differences are chance."""

PROMOTION_ROUNDS = 3
PROMOTION_REPUTATION = 3.0
"""A key is established after trusted fragments in a row for that many rounds, if it has this reputation."""
PROMOTION_MARGIN = 1.5
"""On a plateau, it suffices to be within this margin of the typical reputation, which the luckier keys set."""

PROMOTIONS_PER_HOUR = 60
MAX_PROMOTION_BURST = 64
"""A good score does not prove a round of work, so an aggregator establishes keys only at this rate."""

MAX_KEYS = 8192
"""An aggregator knows this many established keys, and as many new ones. It forgets the longest silent first."""


@dataclass
class Reputations:
    """What an aggregator knows about its guests' keys.

    Attributes:
        num_fragments: The number of scores that a key gets in a round.
        guests: The latest entry of each key. The most recently seen key comes last.
        first_scores: The scores of each key that has not been scored for a whole round yet.
        streaks: For each new key, the number of its trusted fragments in a row.
        demoted: The keys that have lost their status here, and that no aggregate has reported yet.
        typical: The typical reputation of the peers.
        promotions: How many keys may become established at the time `promotions_s` (a token bucket).
    """

    num_fragments: int = 1
    guests: dict[bytes, AggregateEntry] = field(default_factory=dict)
    first_scores: dict[bytes, tuple[float, ...]] = field(default_factory=dict)
    streaks: dict[bytes, int] = field(default_factory=dict)
    demoted: set[bytes] = field(default_factory=set)
    typical: float = MAX_SCORE
    promotions: float = MAX_PROMOTION_BURST
    promotions_s: float = -math.inf

    def copy(self) -> Reputations:
        return dataclasses.replace(
            self,
            guests=dict(self.guests),
            first_scores=dict(self.first_scores),
            streaks=dict(self.streaks),
            demoted=set(self.demoted),
        )

    def get(self, key: bytes) -> AggregateEntry:
        """Return the entry of `key`. An unknown key is new, and has the reputation 0."""
        return self.guests.get(key) or AggregateEntry(key=key, seq=0, round=0, num_updates=0, num_tokens=0)

    def rank(self, key: bytes) -> tuple[bool, float]:
        """Return a sort key that puts established keys first, and then those with the higher reputation."""
        guest = self.get(key)
        return not guest.is_established, -guest.reputation

    def get_established(self, keys: Iterable[bytes]) -> list[AggregateEntry]:
        return [guest for guest in map(self.get, keys) if guest.is_established]

    def adopt(self, entries: Sequence[AggregateEntry]) -> None:
        """Adopt what an aggregate says about its guests, unless this node has judged a later update of theirs."""
        for entry in entries:
            if entry.seq > self.get(entry.key).seq:
                self._store(replace(entry, reputation=cap_score(entry.reputation)))
                self.first_scores.pop(entry.key, None)
        self.forget_oldest()

    def add_score(self, update: Update, score: float, *, size: float, num_tokens: int) -> None:
        """Make `update` the latest one of its signer, and add the `score` of its fragment to that key's reputation."""
        guest = self.get(update.signer)
        reputation = self._compute_reputation(guest.key, score)
        self._store(
            AggregateEntry(
                key=guest.key,
                seq=max(guest.seq, update.seq),
                round=update.round,
                num_updates=1,
                num_tokens=num_tokens,
                name=update.name.encode()[:MAX_ENTRY_NAME_BYTES].decode(errors="ignore"),
                reputation=reputation,
                is_established=guest.is_established,
                size=size,
            )
        )

    def _compute_reputation(self, key: bytes, score: float) -> float:
        """Return the reputation of `key` after one more score.

        Scores count standard deviations, so n fragments together score sqrt(n) times their mean (Stouffer's method).
        Each is capped alone, or one good fragment could hide several of noise.
        """
        if key in self.guests and key not in self.first_scores:
            rate = 1 - (1 - REPUTATION_RATE) ** (1 / self.num_fragments)
            reputation = self.guests[key].reputation
            return float(reputation + rate * (cap_score(math.sqrt(self.num_fragments) * score) - reputation))

        scores = (*self.first_scores.pop(key, ()), score)
        if len(scores) < self.num_fragments:
            self.first_scores[key] = scores
        return fmean(cap_score(math.sqrt(len(scores)) * each) for each in scores)

    def compare_with(self, active_keys: Iterable[bytes]) -> None:
        """Take the typical reputation from the established ones among the `active_keys`.

        Without any, it stays as it was. New keys must not set it, or a flood of noise would pass for a plateau.
        """
        if peers := self.get_established(active_keys):
            typical = find_typical((peer.reputation for peer in peers), expected=MAX_SCORE)
            self.typical = max(typical, 0.0)  # Not even a majority may go uphill.

    def compute_trust(self, key: bytes) -> float:
        """Return 1 for the typical reputation or a better one. It falls linearly, to 0 for the reputation of noise."""
        shortfall = max(0.0, self.typical - self.get(key).reputation)
        return 1 - shortfall / max(self.typical, MIN_TRUST_RANGE)

    def promote(self, keys: Iterable[bytes], now_s: float) -> None:
        """Count a trusted fragment of each of the `keys`, and establish those that have earned it, in this order."""
        elapsed_hours = (now_s - self.promotions_s) / 3600
        self.promotions = min(self.promotions + elapsed_hours * PROMOTIONS_PER_HOUR, MAX_PROMOTION_BURST)
        self.promotions_s = now_s
        min_reputation = min(PROMOTION_REPUTATION, self.typical - PROMOTION_MARGIN)
        for guest in map(self.get, keys):
            if guest.is_established:
                continue
            streak = self.streaks.pop(guest.key, 0) + 1
            has_streak = streak >= PROMOTION_ROUNDS * self.num_fragments
            if has_streak and guest.reputation >= min_reputation and self.promotions >= 1:
                self.promotions -= 1
                self.demoted.discard(guest.key)
                self._store(replace(guest, is_established=True))
            else:
                self.streaks[guest.key] = streak

    def demote(self, key: bytes, *, is_harmful: bool = False) -> None:
        """Make `key` new again. A harmful key also loses its reputation, which its scores do not justify."""
        guest = self.get(key)
        self.streaks.pop(key, None)
        if guest.is_established:
            self.demoted.add(key)
        reputation = guest.reputation
        if is_harmful:
            reputation = -MAX_SCORE
            self.first_scores.pop(key, None)
        self._store(replace(guest, is_established=False, reputation=reputation))

    def forget_oldest(self) -> None:
        """Bound the tables. New keys displace only new keys, so that a flood costs nobody their status."""
        if len(self.guests) <= MAX_KEYS:
            return
        for is_established in (False, True):
            keys = [key for key, guest in self.guests.items() if guest.is_established == is_established]
            for key in keys[:-MAX_KEYS]:
                del self.guests[key]
                self.first_scores.pop(key, None)
                self.streaks.pop(key, None)
                self.demoted.discard(key)

    def _store(self, guest: AggregateEntry) -> None:
        self.guests.pop(guest.key, None)
        self.guests[guest.key] = guest
