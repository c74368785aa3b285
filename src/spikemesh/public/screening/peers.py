"""Find what is typical of an update in the current round. The limits on norms and on scores follow from that.

The *peers* are the keys of this cohort and of each aggregator's latest list. Each has as much say as it has tokens that
count.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from statistics import median_high

import numpy as np

from spikemesh.public.limits import MAX_MEDIAN_MULTIPLE
from spikemesh.swarm.crdt import AggregateEntry, Update


def find_typical(weighted_values: Iterable[tuple[float, float]], expected: float) -> float:
    """Return the number closest to `expected` within the middle third of some values, each with a positive weight.

    A median would fail once half of the weight lies. Here, less than two thirds can only move the result toward what
    the run's own settings lead one to expect, or among the honest values. Without any values, it is `expected`.
    """
    ascending = sorted(weighted_values)
    if not ascending:
        return expected
    values, weights = np.array(ascending, np.float64).T
    third = weights.sum() / 3
    lowest = values[np.cumsum(weights) > third][0]
    highest = values[np.cumsum(weights[::-1])[::-1] > third][-1]
    return float(max(lowest, min(expected, highest)))


def compute_token_limit(peers: Collection[AggregateEntry]) -> int:
    """Return the most tokens that one key counts for.

    Only established keys decide the median, if there are any, so that keys whose work is not used cannot move it. Of
    two middle values it is the higher one. Otherwise one slow or lying guest would hold back the only other one.
    """
    established = [peer for peer in peers if peer.is_established]
    return MAX_MEDIAN_MULTIPLE * median_high(peer.num_tokens for peer in established or peers)


def compute_mean_speed(tokens: Collection[float]) -> float:
    """Return the tokens of the update that an average token is in. The fast workers decide it."""
    return sum(each**2 for each in tokens) / sum(tokens)


def count_effective_workers(tokens: Collection[float]) -> float:
    """Return how many equal updates average out as much noise as updates of these weights do (Kish 1965)."""
    return sum(tokens) ** 2 / sum(each**2 for each in tokens)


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

    def get_tokens_elsewhere(self) -> dict[bytes, int]:
        """Return the tokens that each guest of another aggregator counts for."""
        tokens = dict[bytes, int]()
        for worker, update in (self._last_round | self._this_round).items():
            if worker != self._own_aggregate_key:
                entries = update.aggregate or ()
                tokens |= {entry.key: entry.num_counted_tokens for entry in entries if entry.num_counted_tokens}
        return tokens

    def count_members(self) -> int:
        return sum(update.aggregate is None for update in (self._last_round | self._this_round).values())
