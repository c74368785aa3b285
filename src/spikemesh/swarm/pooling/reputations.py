"""Judge each key by a moving average of its scores, its *reputation*, and limit what new keys can do.

Keys are free, so every key starts as *new*. A key becomes *established* through good scores, and only so many keys do
per hour. See docs/design/pooling.md for the reason for each rule.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

import msgspec

from spikemesh.swarm.codec.records import MAX_ENTRY_NAME_BYTES
from spikemesh.swarm.crdt import PoolEntry, Update
from spikemesh.swarm.pooling.screening import MAX_SCORE

REPUTATION_RATE = 1 / 4
"""The weight of the latest score in a reputation, which starts at 0."""

MIN_REPUTATION = 0.5
"""Below this, a new key is not used. For noise, a reputation has the standard deviation 0.38."""

MAX_GAP_TO_PEERS = 2.0
MIN_ESTABLISHED_REPUTATION = -1.0
"""All honest scores fall as the model improves, so an established key may fall below `MIN_REPUTATION` with its peers.

It must stay within that gap of them, and above that minimum. Its peers are the established keys among the active
workers. Other keys do not count, because a guest who has left keeps an outdated reputation.
"""

PROMOTION_REPUTATION = 1.5
"""From this reputation on, a key can become established. That takes at least three scores."""

PROMOTIONS_PER_HOUR = 60
MAX_PROMOTION_BURST = 64

MIN_ESTABLISHED_KEYS = 8
NEW_PER_ESTABLISHED_UPDATE = 1 / 4
MAX_SAVED_ROOM = 2.0
"""Once that many keys are established, each of their updates makes room for this fraction of a new key's update.

Room that a batch does not use is saved for later batches, up to that many updates.
"""

WITHHELD_PENALTY = 16
"""After a withheld pool with new keys in it, new keys lose the room that this many such pools would make."""

SHARED_RATE = 1 / 16
MIN_SHARED_REPUTATION = 0.6
"""All new keys also share one reputation, with this rate. None of them is used while it is below this minimum."""

MAX_KEYS = 8192
"""A sealer knows this many established keys, and as many new ones. It forgets those that were silent the longest."""


@dataclass
class Reputations:
    """What a sealer knows about its guests' keys.

    Attributes:
        guests: The latest entry of each key, without updates or tokens. The most recently seen key comes last.
        used_elsewhere: For each key, the other sealers that have used an update of it. One update of the key is dropped
            here for each of them.
        demoted: The keys that have lost their status here, and that no pool has reported yet.
        shared_reputation: The moving average of the scores of all new keys.
        room: How many updates of new keys may be used, once enough keys are established (a token bucket).
        promotions: How many keys may become established at the time `promotions_s` (another token bucket).
    """

    guests: dict[bytes, PoolEntry] = field(default_factory=dict)
    used_elsewhere: dict[bytes, frozenset[bytes]] = field(default_factory=dict)
    demoted: set[bytes] = field(default_factory=set)
    shared_reputation: float = MIN_SHARED_REPUTATION
    room: float = 0.0
    promotions: float = MAX_PROMOTION_BURST
    promotions_s: float | None = None

    def copy(self) -> Reputations:
        return replace(
            self, guests=dict(self.guests), used_elsewhere=dict(self.used_elsewhere), demoted=set(self.demoted)
        )

    def get(self, key: bytes) -> PoolEntry:
        """Return the entry of `key`. An unknown key is new, and has the reputation 0."""
        return self.guests.get(key) or PoolEntry(key=key, seq=0, round=0, num_updates=0, num_tokens=0)

    def rank(self, key: bytes) -> tuple[bool, float]:
        """Return a sort key that puts established keys first, and then those with the higher reputation."""
        guest = self.get(key)
        return not guest.is_established, -guest.reputation

    def adopt(self, entries: Sequence[PoolEntry], sealer: bytes, *, is_own: bool) -> None:
        """Take over what a pool says about its guests, unless this sealer has judged a later update of theirs."""
        for entry in entries:
            if entry.seq > self.get(entry.key).seq:
                reputation = max(-MAX_SCORE, min(entry.reputation, MAX_SCORE))
                self._store(msgspec.structs.replace(entry, num_updates=0, num_tokens=0, reputation=reputation))
                if is_own:  # The sealer is reading its history after a restart, and had dropped those updates before.
                    self.used_elsewhere.pop(entry.key, None)
            if entry.num_updates and not is_own:
                self.used_elsewhere[entry.key] = self.used_elsewhere.get(entry.key, frozenset()) | {sealer}
        self.forget_oldest()

    def offset_use_elsewhere(self, key: bytes) -> bool:
        """Return whether an update of `key` must be dropped, to make up for one that another sealer has used."""
        sealers = self.used_elsewhere.get(key)
        if not sealers:
            return False
        self.used_elsewhere[key] = sealers - {min(sealers)}
        return True

    def add_score(self, update: Update, score: float) -> None:
        """Move the reputation of the update's signer toward `score`."""
        guest = self.get(update.signer)
        reputation = guest.reputation + REPUTATION_RATE * (score - guest.reputation)
        if not guest.is_established:
            self.shared_reputation += SHARED_RATE * (score - self.shared_reputation)
        self._store(
            PoolEntry(
                key=guest.key,
                seq=max(guest.seq, update.seq),
                round=update.round,
                num_updates=0,
                num_tokens=0,
                name=update.name.encode()[:MAX_ENTRY_NAME_BYTES].decode(errors="ignore"),
                reputation=reputation,
                is_established=guest.is_established,
            )
        )

    def demote(self, keys: Iterable[bytes], active_workers: Iterable[bytes]) -> None:
        """Take the status from those of a batch's `keys` whose reputation is too low. Add their scores first."""
        threshold = self._compute_demotion_threshold(active_workers)
        for guest in map(self.get, keys):
            if guest.is_established and guest.reputation < threshold:
                self.demoted.add(guest.key)
                self._store(msgspec.structs.replace(guest, is_established=False))

    def _compute_demotion_threshold(self, active_workers: Iterable[bytes]) -> float:
        ascending = sorted(guest.reputation for guest in map(self.get, active_workers) if guest.is_established)
        if not ascending:
            return MIN_ESTABLISHED_REPUTATION
        # A third of the peers reach this reputation, so attackers can lower it only if they are the other two thirds.
        peers_reputation = ascending[2 * len(ascending) // 3]
        return max(MIN_ESTABLISHED_REPUTATION, min(peers_reputation - MAX_GAP_TO_PEERS, MIN_REPUTATION))

    def promote(self, keys: Iterable[bytes], now_s: float) -> None:
        """Establish those of the `keys` whose reputation suffices, the best first, as far as the hourly rate allows."""
        elapsed_s = 0.0 if self.promotions_s is None else max(0.0, now_s - self.promotions_s)
        self.promotions = min(self.promotions + elapsed_s * PROMOTIONS_PER_HOUR / 3600, MAX_PROMOTION_BURST)
        self.promotions_s = now_s
        for guest in map(self.get, sorted(dict.fromkeys(keys), key=self.rank)):
            if not guest.is_established and guest.reputation >= PROMOTION_REPUTATION and self.promotions >= 1:
                self.promotions -= 1
                self.demoted.discard(guest.key)
                self._store(msgspec.structs.replace(guest, is_established=True))

    def is_reputable(self, key: bytes) -> bool:
        """Return whether the updates of `key` are worth using, if there is room for them."""
        guest = self.get(key)
        return guest.is_established or guest.reputation >= MIN_REPUTATION

    def take_room(self, num_established_updates: int, num_new_updates: int) -> int:
        """Return how many of a batch's updates of new keys may be used, and charge those to the new keys' share."""
        self.room = min(self.room, MAX_SAVED_ROOM) + NEW_PER_ESTABLISHED_UPDATE * num_established_updates
        if self.shared_reputation < MIN_SHARED_REPUTATION:
            return 0
        if sum(guest.is_established for guest in self.guests.values()) < MIN_ESTABLISHED_KEYS:
            # Only a penalty limits new keys now. Honest ones escape it by becoming established.
            return num_new_updates if self.room >= 0 else 0
        num_used = max(0, min(num_new_updates, int(self.room)))
        self.room -= num_used
        return num_used

    def penalize_new_keys(self, num_updates: int) -> None:
        """Keep new keys out for a while, because a pool of `num_updates` with some of theirs has been withheld."""
        self.room = min(self.room, 0) - WITHHELD_PENALTY * NEW_PER_ESTABLISHED_UPDATE * num_updates

    def forget_oldest(self) -> None:
        """Bound the tables. New keys displace only new keys, so that a flood costs nobody their status."""
        if len(self.guests) <= MAX_KEYS:
            return
        for is_established in (False, True):
            keys = [key for key, guest in self.guests.items() if guest.is_established == is_established]
            for key in keys[:-MAX_KEYS]:
                del self.guests[key]
                self.used_elsewhere.pop(key, None)
                self.demoted.discard(key)

    def _store(self, guest: PoolEntry) -> None:
        self.guests.pop(guest.key, None)
        self.guests[guest.key] = guest
