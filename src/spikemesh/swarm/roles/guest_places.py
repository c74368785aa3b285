"""Share a batch's places for new keys, so that a flood of keys cannot lock an honest newcomer out.

A key that is not established needs a *place* to submit one update. While places are free, it gets one at once.
Otherwise it becomes an *applicant*. When a batch has closed, the next one's places are reserved: half of them for the
new keys with the best reputations, and the rest for applicants that are drawn by lot. A newcomer thus needs luck only
for its first update, and asking more often than the others does not help.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Set

from blake3 import blake3

from spikemesh.swarm.pooling.limits import MAX_NEW_KEYS


class NewKeyPlaces:
    """The places for new keys in one sealer's open batch.

    Args:
        secret: 32 bytes that guests cannot guess. Otherwise they could choose keys that win the lot.
        get_reputation: Returns the reputation of a key, which is 0 if the key is unknown.

    Attributes:
        reserved: The keys for which a place is kept, and which have not asked for it yet.
        taken: The keys that have a place. It stays taken even if no update arrives.
    """

    def __init__(self, secret: bytes, get_reputation: Callable[[bytes], float]) -> None:
        self._secret = secret
        self._get_reputation = get_reputation
        self._applicants = set[bytes]()
        self.reserved = set[bytes]()
        self.taken = set[bytes]()

    def take(self, key: bytes) -> bool:
        """Give `key` a place and return True, or else note it as an applicant. It must not have taken one already."""
        if key in self.reserved or len(self.reserved) + len(self.taken) < MAX_NEW_KEYS:
            self.reserved.discard(key)
            self.taken.add(key)
            return True
        self._applicants.add(key)
        if len(self._applicants) > 4 * MAX_NEW_KEYS:  # Forget those that can no longer win.
            self._applicants = self._find_best(self._applicants, MAX_NEW_KEYS) | self._draw(self._applicants)
        return False

    def renew(self, still_taken: Set[bytes], is_established: Callable[[bytes], bool]) -> None:
        """Reserve the places of the next batch. The keys in `still_taken` have an update in it already."""
        # The keys of the last batch are candidates too, so that a good one need not skip a batch to apply again.
        candidates = {key for key in self._applicants | self.taken if not is_established(key)} - still_taken
        num_free = max(0, MAX_NEW_KEYS - len(still_taken))
        best = self._find_best(candidates, num_free // 2)
        self.reserved = best | self._draw((candidates & self._applicants) - best, num_free - len(best))
        self.taken = set(still_taken)
        self._applicants = set()
        self._secret = blake3(self._secret).digest()

    def _find_best(self, keys: Set[bytes], count: int) -> set[bytes]:
        promising = [key for key in keys if self._get_reputation(key) > 0]
        return set(heapq.nlargest(count, promising, key=lambda key: (self._get_reputation(key), key)))

    def _draw(self, keys: Set[bytes], count: int = MAX_NEW_KEYS) -> set[bytes]:
        """Return the keys with the lowest lots. A key's lot is fixed until the next call of `renew`."""
        return set(heapq.nsmallest(count, keys, key=lambda key: blake3(key, key=self._secret).digest()))
