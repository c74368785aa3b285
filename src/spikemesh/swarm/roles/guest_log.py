"""What has become of the recent updates of a sealer's guests. Anyone can make up keys, so both tables are bounded."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from spikemesh.swarm.codec import MAX_OUTCOMES, Outcome, Rejection
from spikemesh.swarm.crdt import Update

MAX_LOGGED_KEYS = 4096
MAX_SCREENED_KEYS = 64

FAULTS = frozenset(
    {
        Rejection.BANNED,
        Rejection.INVALID,
        Rejection.EMPTY,
        Rejection.OVERSIZED,
        Rejection.COPY,
        Rejection.LOW_REPUTATION,
        Rejection.HARMFUL,
    }
)
"""The rejections that say something about the guest. The others can happen to anybody."""


class ScreenedKey(NamedTuple):
    """A guest whose updates the sealer has rejected: its untrusted name, their number, and the last reason."""

    name: str
    num_updates: int
    reason: Rejection
    is_current: bool = True
    """Whether the guest's latest update is one of them."""


class GuestLog:
    """The outcomes that the sealer reports to each guest, and the keys that it reports to its own user.

    Attributes:
        screened: The keys whose updates were rejected for one of `FAULTS`, the most recent one last.
        num_withheld: The number of updates that were discarded with their whole pool.
    """

    def __init__(self, is_established: Callable[[bytes], bool]) -> None:
        self._is_established = is_established
        self._outcomes: dict[bytes, tuple[Outcome, ...]] = {}
        self.screened: dict[bytes, ScreenedKey] = {}
        self.num_withheld = 0

    def get_outcomes(self, key: bytes) -> tuple[Outcome, ...]:
        return self._outcomes.get(key, ())

    def add(self, update: Update, rejection: Rejection | None) -> None:
        """Note that a downloaded update was used, or why it was not."""
        earlier = self._outcomes.pop(update.signer, ())
        self._outcomes[update.signer] = (*earlier, Outcome(update.seq, rejection))[-MAX_OUTCOMES:]
        if len(self._outcomes) > MAX_LOGGED_KEYS:
            new_keys = (key for key in self._outcomes if not self._is_established(key))
            del self._outcomes[next(new_keys, next(iter(self._outcomes)))]
        if rejection not in FAULTS and update.signer in self.screened:
            self.screened[update.signer] = self.screened[update.signer]._replace(is_current=False)
        if rejection is Rejection.WITHHELD:
            self.num_withheld += 1
        if rejection is not None:
            self.count_rejection(update, rejection)

    def count_rejection(self, update: Update, rejection: Rejection) -> None:
        if rejection not in FAULTS:
            return
        earlier = self.screened.pop(update.signer, None)
        if len(self.screened) >= MAX_SCREENED_KEYS:
            # The oldest of the rarest goes, so that a flood of keys does not hide the one that fails all the time.
            rarest = min(self.screened, key=lambda key: self.screened[key].num_updates)
            del self.screened[rarest]
        num_updates = 1 if earlier is None else earlier.num_updates + 1
        self.screened[update.signer] = ScreenedKey(update.name, num_updates, rejection)
