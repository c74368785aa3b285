"""Decide when an aggregator closes its cohorts, and when each guest hands over its update.

Every time is on the aggregator's own clock, and a guest is only told durations. No wall clock matters, and aggregators
do not coordinate. See docs/design/aggregation.md.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

from spikemesh.public.limits import CLOSING_SHARE, get_round_s
from spikemesh.public.signs import select_groups
from spikemesh.swarm.clock import Clock
from spikemesh.swarm.codec import PART_BYTES
from spikemesh.swarm.codec.records import MAX_BLOB_BYTES
from spikemesh.swarm.ledger.ledger import Ledger

MIN_UPLOAD_MARGIN_SHARE = 1 / 8
MAX_UPLOAD_MARGIN_SHARE = 3 / 4
"""A guest hands over its update between these shares of a round before its cohort closes."""

TRANSFER_SHARE = 1 / 4
"""An update is as large as its guest can upload in this share of a round."""

TRANSFER_MARGIN = 1.25
FIRST_BYTES_PER_S = 125_000
"""The speed that an aggregator assumes before a key's first transfer (1 Mbit/s)."""

FAILURE_SLOWDOWN = 4
MAX_TIMED_KEYS = 4096


class Appointment(NamedTuple):
    """In how many seconds a guest should hand over its next update, and how large that may be."""

    due_s: float
    max_bytes: int


class Schedule:
    """One aggregator's rounds, and what it knows about the time that its guests' updates take to arrive.

    Its clock also runs while the machine is suspended, so it agrees with the guests' clocks afterward.
    """

    def __init__(self, ledger: Ledger, clock: Clock) -> None:
        self._ledger = ledger
        self._clock = clock
        self._start_s = -math.inf
        self._closing_times_s = deque([0.0], maxlen=2)
        self._bytes_per_s: dict[bytes, float] = {}
        # The longest waits for a download permit, by whether the key is established.
        self._waits_s = {True: 0.0, False: 0.0}
        self._last_waits_s = self._waits_s.copy()

    @property
    def round_s(self) -> float:
        """The length of this aggregator's rounds. It exceeds the run's if closing a cohort takes too long."""
        # One slow close says little. It may have loaded the model, or the machine may have been suspended.
        return max(get_round_s(self._ledger.records), min(self._closing_times_s) / CLOSING_SHARE)

    @property
    def remaining_s(self) -> float:
        """The time until the open cohort closes. A tick that was missed is due at once, and is not made up for."""
        return max(0.0, self._start_s + self.round_s - self._clock.boottime_s())

    def start_round(self) -> None:
        """Note that a cohort begins to close, and that the next one is open."""
        self._start_s = self._clock.boottime_s()
        self._last_waits_s = self._waits_s
        self._waits_s = {True: 0.0, False: 0.0}

    def record_closing(self) -> None:
        """Note that the cohort which began to close at `start_round` has been screened and published."""
        self._closing_times_s.append(self._clock.boottime_s() - self._start_s)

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

    def make_appointment(self, key: bytes, *, is_established: bool, is_in_open_cohort: bool) -> Appointment:
        """Return what lets the next update of `key` arrive just before the first cohort without one closes."""
        round_s = self.round_s
        bytes_per_s = self._bytes_per_s.get(key, FIRST_BYTES_PER_S)
        # The time of a smaller transfer is mostly latency, and says little about the link.
        max_bytes = max(PART_BYTES, int(bytes_per_s * TRANSFER_SHARE * round_s))

        num_coordinates = self._ledger.num_coordinates
        num_bytes = select_groups(num_coordinates, max_bytes, 0).count_bytes(num_coordinates)
        delivery_s = self._last_waits_s[is_established] + TRANSFER_MARGIN * num_bytes / bytes_per_s
        upload_margin_s = min(MIN_UPLOAD_MARGIN_SHARE * round_s + delivery_s, MAX_UPLOAD_MARGIN_SHARE * round_s)

        closes_in_s = self.remaining_s + (round_s if is_in_open_cohort else 0.0)
        return Appointment(due_s=max(0.0, closes_in_s - upload_margin_s), max_bytes=min(max_bytes, MAX_BLOB_BYTES))
