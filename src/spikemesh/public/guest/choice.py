"""Decide from the outcomes of a guest's updates which aggregator it asks first, and when it pauses.

A guest cannot tell whether it or its aggregator is at fault. It therefore leaves an aggregator that does not use its
updates, and pauses if that does not help. This module has no clock and no network.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from blake3 import blake3

from spikemesh.public.protocol import BLAMELESS, Rejection

MAX_UNUSED_IN_A_ROW = 3
"""A guest leaves its aggregator after this many unused updates. A reputation needs about as many to recover."""

MIN_PAUSE_ROUNDS = 2
MAX_PAUSE_ROUNDS = 32


def rank_aggregators(aggregators: Iterable[bytes], guest: bytes) -> list[bytes]:
    """Sort the aggregators by a hash of their key and the guest's (rendezvous hashing), to spread the guests."""
    return sorted(aggregators, key=lambda aggregator: blake3(aggregator + guest).digest())


class RecentOutcomes:
    """Groups the outcomes of fragments into updates. An update is unused if most of its fragments are.

    Attributes:
        num_unused_in_a_row: How many updates were not used since the last one that was.
        last_reason: Why the last unused update was not used.
    """

    def __init__(self, num_fragments: int) -> None:
        self._num_fragments = num_fragments
        self._fragments: list[Rejection | None] = []
        self.num_unused_in_a_row = 0
        self.last_reason: Rejection | None = None

    def add(self, rejection: Rejection | None) -> bool:
        """Note that a fragment was used, or why it was not. Return whether that completes an update."""
        self._fragments.append(rejection)
        if len(self._fragments) < self._num_fragments:
            return False
        reasons = Counter(filter(None, self._fragments))
        self._fragments = []
        if reasons.total() > self._num_fragments / 2:
            self.num_unused_in_a_row += 1
            self.last_reason = max(reasons, key=reasons.__getitem__)
        else:
            self.num_unused_in_a_row = 0
        return True


class AggregatorChoice:
    """What the guest with the key `guest` has learned about the aggregators."""

    def __init__(self, guest: bytes) -> None:
        self._guest = guest
        self._left = list[bytes]()  # The aggregators that this guest has left, the most recent one last.
        self._num_unused = Counter[bytes]()
        self._num_moves = 0  # How often unused updates have made it leave an aggregator since one was used.

    def rank(self, aggregators: Iterable[bytes]) -> list[bytes]:
        """Return the aggregators in the order in which to ask them."""
        ranked = rank_aggregators(aggregators, self._guest)
        return sorted(ranked, key=lambda aggregator: self._left.index(aggregator) if aggregator in self._left else -1)

    def leave(self, aggregator: bytes) -> None:
        """Ask `aggregator` last from now on."""
        if aggregator in self._left:
            self._left.remove(aggregator)
        self._left.append(aggregator)
        self._num_unused[aggregator] = 0

    def add_outcome(self, aggregator: bytes, rejection: Rejection | None, *, num_aggregators: int) -> int:
        """Note that `aggregator` has used an update, or why it has not. Return for how many rounds to pause now."""
        if rejection is None:
            self._num_unused[aggregator] = 0
            self._num_moves = 0
        elif rejection not in BLAMELESS:
            self._num_unused[aggregator] += 1
        if self._num_unused[aggregator] < MAX_UNUSED_IN_A_ROW:
            return 0

        self.leave(aggregator)
        self._num_moves += 1
        # Each aggregator gets a turn before the first pause. A lone one gets two, because scores are noisy.
        num_pauses = self._num_moves - max(2, num_aggregators)
        if num_pauses < 0:
            return 0
        return min(MIN_PAUSE_ROUNDS << num_pauses, MAX_PAUSE_ROUNDS)
