"""Decide from the outcomes of a guest's updates which sealer it asks first, and when it pauses.

A guest cannot tell whether it or its sealer is at fault. It therefore leaves a sealer that does not use its updates,
and pauses if that does not help. This module has no clock and no network.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from blake3 import blake3

from spikemesh.swarm.codec import Rejection

MAX_UNUSED_IN_A_ROW = 3
"""A guest leaves a sealer after this many unused updates. A reputation needs about as many good ones to recover."""

MIN_PAUSE_ROUNDS = 2
MAX_PAUSE_ROUNDS = 32

BLAMELESS = frozenset({Rejection.NEW_KEY_LIMIT, Rejection.ROLLED_BACK, Rejection.FINISHED})
"""The rejections against which neither another sealer nor a pause would help."""


def rank_aggregators(sealers: Iterable[bytes], guest: bytes) -> list[bytes]:
    """Sort the sealers by a hash of their key and the guest's, which spreads the guests evenly (rendezvous hashing)."""
    return sorted(sealers, key=lambda sealer: blake3(sealer + guest).digest())


class AggregatorChoice:
    """What the guest with the key `guest` has learned about the sealers."""

    def __init__(self, guest: bytes) -> None:
        self._guest = guest
        self._left = list[bytes]()  # The sealers that this guest has left, the most recent one last.
        self._num_unused = Counter[bytes]()
        self._num_moves = 0  # How often unused updates have made it leave a sealer since one was used.

    def rank(self, sealers: Iterable[bytes]) -> list[bytes]:
        """Return the sealers in the order in which to ask them."""
        ranked = rank_aggregators(sealers, self._guest)
        return sorted(ranked, key=lambda sealer: self._left.index(sealer) if sealer in self._left else -1)

    def leave(self, sealer: bytes) -> None:
        """Ask `sealer` last from now on."""
        if sealer in self._left:
            self._left.remove(sealer)
        self._left.append(sealer)
        self._num_unused[sealer] = 0

    def add_outcome(self, sealer: bytes, rejection: Rejection | None, *, num_sealers: int) -> int:
        """Note that `sealer` has used an update, or why it has not. Return for how many rounds to pause now."""
        if rejection is None:
            self._num_unused[sealer] = 0
            self._num_moves = 0
        elif rejection not in BLAMELESS:
            self._num_unused[sealer] += 1
        if self._num_unused[sealer] < MAX_UNUSED_IN_A_ROW:
            return 0

        self.leave(sealer)
        self._num_moves += 1
        # Each sealer gets a turn before the first pause. A lone one gets two, because scores are noisy.
        num_pauses = self._num_moves - max(2, num_sealers)
        if num_pauses < 0:
            return 0
        return min(MIN_PAUSE_ROUNDS << num_pauses, MAX_PAUSE_ROUNDS)
