"""Estimate how much of the run's budget the swarm has trained, including the rounds that are not published yet.

The learning rate follows this estimate. The published tokens alone would do for a long run, but they grow in jumps of
up to one round of every worker, and in a short run the whole decay may fall within one such jump.

A guest's round counts as published once an aggregate has it, because it may be rejected. The estimate can
therefore lag behind by the updates that wait for an aggregate.
"""

from __future__ import annotations

import math
from collections import deque

WINDOW_ROUNDS = 4
"""The run's pace is measured over this many of the worker's own rounds."""
PACE_MARGIN = 1.5
"""That measurement can miss a whole round of the others, so only a much slower pace changes the estimate."""


class ProgressEstimate:
    """Assumes that all workers train as fast as this one, as far as the published updates allow that.

    Attributes:
        round_tokens: The number of tokens in one round of one member. The caller keeps it up to date.
        num_workers: The number of workers that train, including this one. The caller keeps it up to date.
        worker_tokens: The number of tokens that each of them is assumed to train in a round. The caller sets it to
            those of its own last round.
    """

    def __init__(self, round_tokens: int) -> None:
        self.round_tokens = round_tokens
        self._num_tokens = 0.0
        self.num_workers = 1
        self.worker_tokens = round_tokens
        self._own_tokens = 0
        self._marks = deque[tuple[int, int]](maxlen=WINDOW_ROUNDS + 1)  # The own and the known tokens, once a round.

    def count_step(self, num_tokens: int) -> None:
        """Count a step of this worker, and assume that each other worker has taken one too."""
        self._own_tokens += num_tokens
        self._num_tokens += self._count_equals() * num_tokens

    def update(self, known_tokens: int, budget_tokens: int) -> float:
        """Correct the estimate, and return it as a fraction of the run, from 0 to 1.

        Args:
            known_tokens: The tokens of the published updates, plus those that this worker has not published yet.
            budget_tokens: The run's current budget.
        """
        if not self._marks or self._own_tokens - self._marks[-1][0] >= max(1, self.worker_tokens):
            self._marks.append((self._own_tokens, known_tokens))

        # Each other worker has between none and a whole round of unpublished tokens.
        most_tokens = known_tokens + (self._count_equals() - 1) * self.worker_tokens
        self._num_tokens = min(max(self._num_tokens, known_tokens), most_tokens)

        # Only whole rounds are published, so the run ends with the round that reaches the budget.
        final_tokens = math.ceil(budget_tokens / self.round_tokens) * self.round_tokens
        return min(1.0, self._num_tokens / final_tokens)

    def _count_equals(self) -> float:
        """Return how many workers like this one the run has. A fast card among slow ones would else decay too early."""
        if len(self._marks) <= WINDOW_ROUNDS:
            return self.num_workers
        first_own, first_known = self._marks[0]
        last_own, last_known = self._marks[-1]
        pace = (last_known - first_known) / (last_own - first_own)
        return min(self.num_workers, max(1.0, PACE_MARGIN * pace))
