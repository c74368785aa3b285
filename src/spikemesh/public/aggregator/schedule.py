"""Decide when an aggregator closes its cohorts, and when each guest hands over each fragment.

The fragments take turns, so the cohorts of a round close at equal intervals. Every time is on the aggregator's own
clock, and a guest is only told durations. No wall clock matters, and aggregators do not coordinate. See
docs/design/aggregation.md.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Container, Sequence
from typing import NamedTuple

from spikemesh.public.fragments import Fragment
from spikemesh.public.limits import CLOSING_SHARE, get_round_s
from spikemesh.public.signs import select_groups
from spikemesh.swarm.clock import Clock
from spikemesh.swarm.codec import PART_BYTES
from spikemesh.swarm.codec.records import MAX_BLOB_BYTES
from spikemesh.swarm.ledger.ledger import Ledger

MIN_UPLOAD_MARGIN_SHARE = 1 / 8
"""A guest's fragment should arrive this share of an interval before its cohort closes."""

MAX_UPLOAD_MARGIN_SHARE = 3 / 4
MAX_UPLOAD_MARGIN_INTERVALS = 1.5
"""A guest hands it over at most this share of a round, and this many intervals, before that cohort closes."""

TRANSFER_SHARE = 1 / 4
"""An update is as large as its guest can upload in this share of a round."""

TRANSFER_MARGIN = 1.25
FIRST_BYTES_PER_S = 125_000
"""The speed that an aggregator assumes before a key's first transfer (1 Mbit/s)."""

FAILURE_SLOWDOWN = 4
MAX_TIMED_KEYS = 4096


class Appointment(NamedTuple):
    """In how many seconds a guest should hand over each fragment, and how large all may be together."""

    due_s: tuple[float, ...]
    max_bytes: int


class Schedule:
    """One aggregator's rounds, and what it knows about the time that its guests' updates take to arrive.

    Its clock also runs while the machine is suspended, so it agrees with the guests' clocks afterward.

    Attributes:
        open_index: The fragment whose cohort closes next. The first is due at once, and is empty.
    """

    def __init__(self, ledger: Ledger, clock: Clock, fragments: Sequence[Fragment], first_index: int) -> None:
        self.fragments = fragments
        self.open_index = first_index
        self._ledger = ledger
        self._clock = clock
        self._start_s = -math.inf
        self._closing_s = 0.0  # The time spent on closing the cohorts of this round.
        self._busy_times_s = deque([0.0], maxlen=2)  # The same for the last rounds.
        self._bytes_per_s: dict[bytes, float] = {}
        # The longest waits for a download permit, by whether the key is established.
        self._waits_s = {True: 0.0, False: 0.0}
        self._last_waits_s = self._waits_s.copy()

    @property
    def round_s(self) -> float:
        """The length of this aggregator's rounds. It exceeds the run's if closing the cohorts takes too long."""
        # One slow round says little. It may have loaded the model, or the machine may have been suspended.
        return max(get_round_s(self._ledger.records), min(self._busy_times_s) / CLOSING_SHARE)

    @property
    def interval_s(self) -> float:
        """The time between two cohorts."""
        return self.round_s / len(self.fragments)

    @property
    def remaining_s(self) -> float:
        """The time until the open cohort closes. A tick that was missed is due at once, and is not made up for."""
        return max(0.0, self._start_s + self.interval_s - self._clock.boottime_s())

    def count_cohorts_before(self, index: int) -> int:
        """Return how many cohorts close before the next one of the fragment `index`."""
        return (index - self.open_index) % len(self.fragments)

    def compute_remaining_s(self, index: int) -> float:
        """Return the time until the next cohort of the fragment `index` closes."""
        return self.remaining_s + self.count_cohorts_before(index) * self.interval_s

    def start_closing(self) -> None:
        """Note that the open cohort begins to close, and that the next one is open."""
        self._start_s = self._clock.boottime_s()
        self.open_index = (self.open_index + 1) % len(self.fragments)
        self._last_waits_s = self._waits_s
        self._waits_s = {True: 0.0, False: 0.0}

    def record_closing(self) -> None:
        """Note that the cohort which began to close at `start_closing` has been screened and published."""
        self._closing_s += self._clock.boottime_s() - self._start_s

    def end_round(self) -> None:
        if self._closing_s:  # A round without guests says nothing about this node's speed.
            self._busy_times_s.append(self._closing_s)
        self._closing_s = 0.0

    def record_wait(self, duration_s: float, *, is_established: bool) -> None:
        self._waits_s[is_established] = max(self._waits_s[is_established], duration_s)

    def record_transfer(self, key: bytes, num_bytes: int, duration_s: float) -> None:
        self._set_speed(key, num_bytes / max(duration_s, 1e-3))

    def record_failure(self, key: bytes) -> None:
        self._set_speed(key, self._bytes_per_s.get(key, FIRST_BYTES_PER_S) / FAILURE_SLOWDOWN)

    def _set_speed(self, key: bytes, bytes_per_s: float) -> None:
        self._bytes_per_s.pop(key, None)
        self._bytes_per_s[key] = max(bytes_per_s, 1e-3)  # Many failures must not make it zero.
        if len(self._bytes_per_s) > MAX_TIMED_KEYS:
            del self._bytes_per_s[next(iter(self._bytes_per_s))]

    def make_appointment(self, key: bytes, *, is_established: bool, delivered: Container[int]) -> Appointment:
        """Return what lets each fragment of `key` arrive just before the first cohort without it closes.

        Args:
            delivered: The fragments whose next cohort has this key already.
        """
        round_s = self.round_s
        bytes_per_s = self._bytes_per_s.get(key, FIRST_BYTES_PER_S)
        # The time of a smaller transfer is mostly latency, and says little about the link.
        max_bytes = max(PART_BYTES, int(bytes_per_s * TRANSFER_SHARE * round_s))
        selection = select_groups(self._ledger.num_coordinates, max_bytes, 0)

        interval_s = self.interval_s
        min_margin_s = MIN_UPLOAD_MARGIN_SHARE * interval_s + self._last_waits_s[is_established]
        max_margin_s = min(MAX_UPLOAD_MARGIN_SHARE * round_s, MAX_UPLOAD_MARGIN_INTERVALS * interval_s)
        due_s = []
        for fragment in self.fragments:
            transfer_s = selection.count_bytes(fragment.num_coordinates) / bytes_per_s
            margin_s = min(min_margin_s + TRANSFER_MARGIN * transfer_s, max_margin_s)
            closes_in_s = self.compute_remaining_s(fragment.index)
            if fragment.index in delivered:
                closes_in_s += round_s
            due_s.append(max(0.0, closes_in_s - margin_s))
        return Appointment(tuple(due_s), min(max_bytes, MAX_BLOB_BYTES))
