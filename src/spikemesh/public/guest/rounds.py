"""Decide when a guest's round ends, and measure how late its aggregates are.

A member counts steps, but a guest trains until its sealer wants the update.
"""

from __future__ import annotations

from spikemesh.notices import Notice
from spikemesh.public.aggregator.schedule import get_max_update_tokens, get_round_s
from spikemesh.public.status import describe_guest_pause
from spikemesh.swarm.node import Node

MAX_HEAD_START = 0.5
"""A guest ends its round at most this share of a round early, so that one slow step cannot cut the next short."""


class DelayMeter:
    """Measures for how many rounds a guest trains on before it has merged the aggregate with its update.

    That equals the mean number of its updates that are on their way during a step (Little's law).
    No clock is needed.

    Attributes:
        num_pending: The number of this guest's updates since the last one in the weights that it trains. An update
            that was not used thus counts until a later one is, which errs on the side of shorter outer steps.
    """

    def __init__(self) -> None:
        self.num_pending = 0
        self._num_steps = 0
        self._total_pending = 0

    def count_step(self) -> None:
        self._num_steps += 1
        self._total_pending += self.num_pending

    def end_round(self) -> float:
        """Return the delay during the round that has ended, whose update is now pending too."""
        delay = self._total_pending / max(1, self._num_steps)
        self.num_pending += 1
        self._num_steps = 0
        self._total_pending = 0
        return delay


class GuestTimer:
    """Times a guest's steps and its publishing, so that its update is ready when it is due."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._now_s = node.clock.monotonic_s
        self._step_start_s = self._now_s()
        self._step_s = 0.0
        self._round_end_s = self._now_s()
        self._publishing_s = 0.0

    @property
    def round_s(self) -> float:
        return get_round_s(self._node.ledger.records)

    @property
    def max_bytes(self) -> int:
        """The size that the next update may have."""
        return self._node.submitter.max_bytes

    @property
    def is_rejected(self) -> bool:
        """Whether the guest is paused because no sealer uses its updates."""
        return self._node.submitter.obstacle == "unused"

    def start_step(self) -> None:
        self._step_start_s = self._now_s()

    def end_step(self) -> None:
        self._step_s = self._now_s() - self._step_start_s

    def start_publishing(self) -> None:
        self._round_end_s = self._now_s()

    def end_publishing(self) -> None:
        self._publishing_s = self._now_s() - self._round_end_s

    @property
    def is_due(self) -> bool:
        """Whether the update would be late after one more step. It is never due while no sealer would take it."""
        head_start_s = min(self._step_s + self._publishing_s, MAX_HEAD_START * self.round_s)
        return self._node.submitter.remaining_s <= head_start_s and not self._node.ledger.records.is_budget_spent

    @property
    def elapsed_share(self) -> float:
        """The time since the last round ended, as a share of a round."""
        return (self._now_s() - self._round_end_s) / self.round_s

    def must_wait(self, num_steps: int, num_tokens: int) -> bool:
        """Return whether the guest is paused, or one more step would exceed the tokens that a sealer credits."""
        if self._node.submitter.obstacle is not None:
            return True
        if num_steps == 0:
            return False
        return num_tokens + num_tokens // num_steps > get_max_update_tokens(self._node.ledger.records)

    def get_pause_reason(self) -> Notice | None:
        """Return why a waiting guest is paused, or None if it only waits for the end of the round."""
        obstacle = self._node.submitter.obstacle
        return None if obstacle is None else describe_guest_pause(obstacle)
