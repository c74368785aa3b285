"""Find what is typical of an update in the current round. All limits of screening follow from that.

The *peers* are the established keys of this cohort and of each aggregator's latest aggregate. The *size* of an update
is its norm over that of a member's round at the current learning rate, so it does not change with the schedule.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from spikemesh.swarm.crdt import AggregateEntry, Update

MAX_SIZE_RATIO = 1.5
"""Each tensor of an update is scaled down to this multiple of the typical size."""

MIN_SIZE_LIMIT = 0.5
"""That limit is at least this size, so that not even a majority of tiny updates can stop a run."""

CREDIT_RATIO = 3.0
"""An update of the typical size counts for at most this multiple of the typical tokens."""


def find_typical(values: Iterable[float], expected: float) -> float:
    """Return the number closest to `expected` within the middle third of the `values`, which must not be empty.

    A median would fail once half of the keys lie. Here, fewer than two thirds can only move the result toward what the
    run's own settings lead one to expect, or among the honest values.
    """
    ascending = sorted(values)
    third = len(ascending) // 3
    return max(ascending[third], min(expected, ascending[-1 - third]))


@dataclass(frozen=True)
class TypicalUpdate:
    """The size and the tokens that are typical of the peers, and the tokens of a member's round."""

    size: float
    num_tokens: float
    round_tokens: int

    @classmethod
    def among(cls, peers: Collection[AggregateEntry], round_tokens: int) -> TypicalUpdate:
        size = find_typical((peer.size for peer in peers), expected=1.0)
        num_tokens = find_typical((peer.num_tokens for peer in peers), expected=round_tokens)
        return cls(size, num_tokens, round_tokens)

    @property
    def size_limit(self) -> float:
        return max(MAX_SIZE_RATIO * self.size, MIN_SIZE_LIMIT)

    def limit_credit(self, claimed_tokens: int, size: float) -> int:
        """Return the tokens that an update counts for, given its `size` in the aggregate."""
        size_ratio = MAX_SIZE_RATIO if size >= MAX_SIZE_RATIO * self.size else size / self.size
        by_peers = CREDIT_RATIO * size_ratio * self.num_tokens
        # A majority that claims nothing must not deny the others their credit, or keep the budget from advancing.
        by_size_alone = min(size, 1.0) ** 2 * self.round_tokens
        return min(claimed_tokens, math.ceil(max(by_peers, by_size_alone)))


def count_effective_workers(sizes: Collection[float]) -> float:
    """Return how many equal updates average out as much noise as updates of these sizes do (Kish 1965)."""
    return sum(sizes) ** 2 / sum(size**2 for size in sizes)


class RecentUpdates:
    """The latest update or list of guests of each member, if it arrived in the last two rounds.

    One round would not do, because another node's aggregate may arrive just before one cohort and just after the
    next.
    """

    def __init__(self) -> None:
        self._this_round: dict[bytes, Update] = {}
        self._last_round: dict[bytes, Update] = {}
        self._own_aggregate_key: bytes | None = None

    @property
    def has_own_aggregate(self) -> bool:
        """Whether this aggregator has ever published an aggregate."""
        return self._own_aggregate_key is not None

    def add(self, update: Update, *, is_own: bool) -> None:
        if not update.ends_round:  # It does not say whose work it holds.
            return
        self._this_round[update.worker] = update
        if is_own:
            self._own_aggregate_key = update.worker

    def end_round(self) -> None:
        self._last_round = self._this_round
        self._this_round = {}

    def get_guests(self) -> dict[bytes, AggregateEntry]:
        """Return the entries of the guests whose updates are in those aggregates."""
        updates = (self._last_round | self._this_round).values()
        return {entry.key: entry for update in updates for entry in update.aggregate or () if entry.num_updates}

    def get_sizes_elsewhere(self, member_size: float) -> dict[bytes, float]:
        """Return the size that each member, and each guest of another aggregator, has contributed."""
        sizes = {}
        for worker, update in (self._last_round | self._this_round).items():
            if update.aggregate is None:
                sizes[worker] = member_size
            elif worker != self._own_aggregate_key:
                sizes |= {entry.key: entry.weight * entry.size for entry in update.aggregate if entry.num_updates}
        return sizes
