"""Find out what has become of a guest's updates.

An update is used only once an aggregate credits it, whatever its aggregator says. If neither that nor a rejection
arrives in time, it is lost. This covers an aggregator that was killed, one that drops updates, and one whose aggregates
reach nobody. An update counts as rejected once most of its fragments are.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from spikemesh.public.limits import NEGLIGIBLE_WEIGHT
from spikemesh.public.protocol import Rejection
from spikemesh.swarm.crdt import RecordSet, Update, derive_aggregate_key

MAX_REMEMBERED = 512
"""This exceeds the number of updates that can be on their way, even with the shortest rounds."""

MAX_PENDING_ROUNDS = 4
"""A longer delay than this makes no difference to an aggregator."""


@dataclass
class _Sent:
    aggregator: bytes
    deadline_s: float
    is_unused: bool = False
    rejections: dict[int, Rejection] = field(default_factory=dict)  # By fragment.


class SentUpdates:
    """The updates that a guest has made since its node started.

    Args:
        on_outcome: Is called with an update's sequence number, its aggregator, and why it was not used or else None.

    Attributes:
        num_unused: How many of them do not count.
        num_unused_in_a_row: How many were not used since the last one that was.
        last_reason: Why the last unused update was not used.
    """

    def __init__(self, on_outcome: Callable[[int, bytes, Rejection | None], None], num_fragments: int = 1) -> None:
        self._num_fragments = num_fragments
        self._on_outcome = on_outcome
        self._uncredited: dict[int, _Sent] = {}  # By sequence number, oldest first.
        self._num_credited = 0
        self._credited_seq = 0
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
        """Note that `aggregator` has a fragment of an update, which is lost if it has no outcome by the deadline."""
        if seq <= self._credited_seq:  # Its earlier fragments have been credited already.
            return
        sent = self._uncredited.setdefault(seq, _Sent(aggregator, deadline_s))
        sent.aggregator = aggregator
        sent.deadline_s = deadline_s
        if len(self._uncredited) > MAX_REMEMBERED:
            del self._uncredited[next(iter(self._uncredited))]

    def reject(self, seq: int, reason: Rejection, fragment: int = 0) -> None:
        """Note that a delivered fragment was not used. Receipts repeat their outcomes, and each counts only once."""
        sent = self._uncredited.get(seq)
        if sent is None:
            return
        sent.rejections[fragment] = reason
        if self._is_rejected(sent):
            self._give_up(seq, sent, reason)

    def _is_rejected(self, sent: _Sent) -> bool:
        return len(sent.rejections) > self._num_fragments / 2

    def _give_up(self, seq: int, sent: _Sent, reason: Rejection) -> None:
        if not sent.is_unused:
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
            self._credited_seq = max(self._credited_seq, seq)
            # A mostly rejected update is credited only for its few other fragments. One that was rejected in full and
            # is credited anyway had been used before it was offered again.
            if self._is_rejected(sent) and len(sent.rejections) < self._num_fragments:
                continue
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
                self._give_up(seq, sent, next(reversed(sent.rejections.values()), Rejection.LOST))


class _Awaited(NamedTuple):
    aggregate_key: bytes
    seq: int


class PendingFragments:
    """The newest fragments that a guest has sent, and the aggregates that will bring them back.

    The node's event loop changes them, and the training loop counts them.
    """

    def __init__(self, num_fragments: int) -> None:
        self._max_count = MAX_PENDING_ROUNDS * num_fragments
        self._awaited: dict[Update, _Awaited | None] = {}  # Another thread reads it, so it is replaced, not changed.

    def add(self, update: Update) -> None:
        newest = list(self._awaited.items())[1 - self._max_count :]
        self._awaited = dict(newest) | {update: None}

    def expect(self, update: Update, aggregator: bytes, seq: int) -> None:
        """Note that the aggregate `seq` of `aggregator`, or an earlier one, will hold the fragment `update`."""
        if update in self._awaited:
            self._awaited = self._awaited | {update: _Awaited(derive_aggregate_key(aggregator), seq)}

    def list_missing(self, records: RecordSet) -> list[Update]:
        """Return the fragments that the weights of `records` lack."""
        missing = []
        for update, awaited in self._awaited.items():
            # A later update of this guest settles it too, in case its aggregator has gone.
            is_settled = update.seq < records.find_max_seq(update.signer)
            has_arrived = awaited is not None and awaited.seq <= records.find_max_seq(awaited.aggregate_key)
            if not (is_settled or has_arrived):
                missing.append(update)
        return missing
