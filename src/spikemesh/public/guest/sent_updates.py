"""Find out what has become of a guest's updates.

An update is used only once an aggregate credits it, whatever its aggregator says. If neither that nor a rejection
arrives in time, it is lost. This covers an aggregator that was killed, one that drops updates, and one whose aggregates
reach nobody.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from spikemesh.public.limits import NEGLIGIBLE_WEIGHT
from spikemesh.public.protocol import Rejection

MAX_REMEMBERED = 512
"""This exceeds the number of updates that can be on their way, even with the shortest rounds."""


@dataclass
class _Sent:
    aggregator: bytes
    deadline_s: float
    is_unused: bool = False


class SentUpdates:
    """The updates that a guest has made since its node started.

    Args:
        on_outcome: Is called with an update's sequence number, its aggregator, and why it was not used or else None.

    Attributes:
        num_unused: How many of them do not count.
        num_unused_in_a_row: How many were not used since the last one that was.
        last_reason: Why the last unused update was not used.
    """

    def __init__(self, on_outcome: Callable[[int, bytes, Rejection | None], None]) -> None:
        self._on_outcome = on_outcome
        self._uncredited: dict[int, _Sent] = {}  # By sequence number, oldest first.
        self._num_credited = 0
        self.num_unused = 0
        self.num_unused_in_a_row = 0
        self.last_reason: Rejection | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether the outcome of a delivered update is still unknown."""
        return bool(self.list_pending())

    def list_pending(self) -> list[int]:
        """Return the sequence numbers of the delivered updates whose outcome is still unknown."""
        return [seq for seq, sent in self._uncredited.items() if not sent.is_unused]

    def add(self, seq: int, aggregator: bytes, deadline_s: float) -> None:
        """Note that `aggregator` has an update, which is lost if it has no outcome by the deadline."""
        self._uncredited[seq] = _Sent(aggregator, deadline_s)
        if len(self._uncredited) > MAX_REMEMBERED:
            del self._uncredited[next(iter(self._uncredited))]

    def reject(self, seq: int, reason: Rejection) -> None:
        """Note that a delivered update was not used. Receipts repeat their outcomes, and each counts only once."""
        sent = self._uncredited.get(seq)
        if sent is not None and not sent.is_unused:
            sent.is_unused = True
            self.count_unused(reason)
            self._on_outcome(seq, sent.aggregator, reason)

    def count_unused(self, reason: Rejection) -> None:
        self.num_unused += 1
        self.num_unused_in_a_row += 1
        self.last_reason = reason

    def credit(self, num_credited: int, max_seq: int, weight: float = 1.0) -> None:
        """Note that the run's aggregates hold `num_credited` updates of this guest, and list it up to `max_seq`.

        With a negligible `weight` in the newest aggregate, the new updates are reported as unused. The guest still
        keeps its aggregator and trains, because this also happens to a very fast card, which adds more than any other.
        """
        num_new = max(0, num_credited - self._num_credited)
        self._num_credited = num_credited
        newest_first = [seq for seq in reversed(self._uncredited) if seq <= max_seq]
        for seq in newest_first[:num_new]:
            sent = self._uncredited.pop(seq)
            if sent.is_unused:  # Its aggregate was only late.
                self.num_unused -= 1
            if weight < NEGLIGIBLE_WEIGHT:
                self.count_unused(Rejection.SCALED_DOWN)
            else:
                self.num_unused_in_a_row = 0
            self._on_outcome(seq, sent.aggregator, None)

    def expire(self, now_s: float) -> None:
        for seq, sent in self._uncredited.items():
            if now_s > sent.deadline_s:
                self.reject(seq, Rejection.LOST)
