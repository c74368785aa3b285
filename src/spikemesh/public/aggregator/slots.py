"""Decide which guests an aggregator takes, so that its slots go to those who contribute the most tokens.

A key starts in a trial slot, which is drawn by lot. If its work counts there, it moves to a regular slot, which it
keeps until a far faster guest needs it. An approved key comes before all that the open door has let in, and needs a
trial only if other approved keys fill the regular slots. Time is counted in rounds, so no slot expires while the
aggregator sleeps. See docs/design/aggregation.md.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Collection, Set
from dataclasses import dataclass, field, replace
from statistics import median_low
from typing import Protocol

from blake3 import blake3

from spikemesh.public.aggregator.schedule import FIRST_BYTES_PER_S
from spikemesh.public.aggregator.traffic import AggregatorTraffic
from spikemesh.public.limits import MAX_NEW_KEYS, MIN_GRACE_S
from spikemesh.run.config.link import Link

GRACE_ROUNDS = 3
"""A slot expires after this many rounds of silence, unless they are shorter than `MIN_GRACE_S`."""

ENTRY_BYTES_PER_PARAMETER = 9
"""A newcomer downloads the initial weights and a snapshot before it can train."""

TRIAL_SHARE = 1 / 32
"""A full run keeps this share of its slots for trials, and at least one."""

TRIAL_ROUNDS = 3
"""A trial is over this many rounds after its first fragment has counted or failed."""

SPEED_ROUNDS = 5
"""A guest's speed is the median of its tokens in this many rounds, which ignores a single failure or burst."""

DISPLACING_SPEEDUP = 2
"""A guest displaces another only if it is this many times as fast, because each change costs a download."""

RECENT_TRIALS = 32
MAX_APPLICANTS = 4096
MAX_REMEMBERED_KEYS = 8192


class KeyFacts(Protocol):
    """What the run and its screening say about a key."""

    def is_admitted(self, key: bytes) -> bool:
        """Return whether the key may have a slot at all."""

    def is_approved(self, key: bytes) -> bool: ...

    def is_established(self, key: bytes) -> bool: ...

    def get_known_speed(self, key: bytes) -> int:
        """Return the tokens per round that have last counted for the key, here or at another aggregator."""


@dataclass
class _Slot:
    """One guest's slot.

    Attributes:
        has_delivered: Whether the aggregator has judged any of its fragments.
        num_silent: The number of rounds that have ended since the guest last asked.
        num_idle: The same since it got the slot, or since any of its tokens counted.
        round_tokens: The tokens that have counted in this round. It is None until a fragment counts or fails.
        recent_tokens: Those of each of the last rounds.
        speed_when_heard: Its speed when it last asked. A guest that leaves is no slower when it returns.
    """

    is_trial: bool = True
    has_delivered: bool = False
    num_silent: int = 0
    num_idle: int = 0
    round_tokens: float | None = None
    recent_tokens: deque[float] = field(default_factory=lambda: deque(maxlen=SPEED_ROUNDS))
    speed_when_heard: float = 0.0

    @property
    def speed(self) -> float:
        """Its tokens per round. The rounds that a trial still lacks count as empty."""
        missing = [0.0] * (TRIAL_ROUNDS - len(self.recent_tokens))
        return median_low([*self.recent_tokens, *missing])

    @property
    def is_trial_over(self) -> bool:
        return self.is_trial and len(self.recent_tokens) >= TRIAL_ROUNDS

    def end_round(self) -> None:
        self.num_silent += 1
        self.num_idle += 1
        if self.round_tokens is not None:
            self.recent_tokens.append(self.round_tokens)
            self.round_tokens = 0.0


class Slots:
    """The slots of one aggregator.

    Args:
        secret: 32 bytes that guests cannot guess. Otherwise they could choose keys that win the lot.

    Attributes:
        capacity: The number of slots.
    """

    def __init__(self, link: Link, traffic: AggregatorTraffic, secret: bytes, facts: KeyFacts) -> None:
        self.link = link
        self._secret = secret
        self._facts = facts
        self._slots: dict[bytes, _Slot] = {}  # The oldest comes first.
        self._applicants = set[bytes]()  # The keys that have asked in vain during this round.
        self._num_losers = 0  # How many applicants the last lot has left without a slot.
        self._past_speeds: dict[bytes, float] = {}  # The speed of each key that has lost a slot.
        self._trials_passed = deque[bool](maxlen=RECENT_TRIALS)
        self.capacity = traffic.count_slots(link)

    @property
    def holders(self) -> Collection[bytes]:
        """The keys that have a slot, in the order in which they got it. This view follows later changes."""
        return self._slots.keys()

    @property
    def num_waiting(self) -> int:
        return max(self._num_losers, len(self._applicants))

    @property
    def num_on_trial(self) -> int:
        return sum(slot.is_trial for slot in self._slots.values())

    @property
    def num_failed_trials(self) -> int:
        """How many of the last `RECENT_TRIALS` have ended without work that counts."""
        return self._trials_passed.count(False)

    def take(self, key: bytes) -> bool:
        """Return whether an admitted `key` has a slot or gets one now. Otherwise it takes part in the next lot."""
        if key not in self._slots and not self._add(key):
            self._applicants.add(key)
            if len(self._applicants) > MAX_APPLICANTS:  # Forget those that can no longer win.
                self._applicants = set(self._draw(MAX_APPLICANTS // 2))
            return False
        slot = self._slots[key]
        slot.num_silent = 0
        slot.speed_when_heard = slot.speed
        return True

    def record_tokens(self, key: bytes, num_tokens: float, *, has_failed: bool) -> None:
        """Add the tokens that a fragment counts for to its guest's round. A withheld one starts no trial."""
        slot = self._slots.get(key)
        if slot is None:
            return
        slot.has_delivered = True
        if num_tokens or has_failed:
            slot.round_tokens = (slot.round_tokens or 0.0) + num_tokens
        if num_tokens:
            slot.num_idle = 0

    def end_round(self, traffic: AggregatorTraffic, delivering: Set[bytes]) -> None:
        """Free the slots that have expired, end trials, and draw lots.

        Args:
            delivering: The keys whose fragments are on their way. They may take any time while nobody waits.
        """
        self._expire(traffic, delivering)

        # Shorter rounds take slots away. The members' traffic varies, so it only keeps further guests out.
        self.capacity = traffic.count_slots(self.link)
        num_kept = replace(traffic, member_bytes=0.0).count_slots(self.link)
        strongest_first = sorted(self._slots, key=self._rank, reverse=True)
        for key in strongest_first[num_kept:]:
            self._remove(key)
        for key in strongest_first[count_regular_slots(num_kept) : num_kept]:
            self._slots[key].is_trial = True

        for key in strongest_first[:num_kept]:
            slot = self._slots.get(key)
            if slot is not None and slot.is_trial_over and self._free_regular_slot(key, slot.speed):
                slot.is_trial = False
                self._trials_passed.append(True)

        # A guest whose trial is over trains on for as long as nobody else wants its slot.
        leaving = [key for key in strongest_first if key in self._slots and self._slots[key].is_trial_over]
        for key in self._draw(self.capacity):
            if not self._add(key) and leaving and self._facts.is_approved(key) >= self._facts.is_approved(leaving[-1]):
                self._remove(leaving.pop())
                self._add(key)
        self._num_losers = len(self._applicants)
        self._applicants = set()
        self._secret = blake3(self._secret).digest()

    def _expire(self, traffic: AggregatorTraffic, delivering: Set[bytes]) -> None:
        grace_rounds = max(GRACE_ROUNDS, MIN_GRACE_S / traffic.round_s)
        entry_s = ENTRY_BYTES_PER_PARAMETER * traffic.num_coordinates / FIRST_BYTES_PER_S
        entry_rounds = math.ceil(entry_s / traffic.round_s)
        for key, slot in list(self._slots.items()):
            slot.end_round()
            max_idle = entry_rounds + grace_rounds
            if slot.is_trial:
                max_idle = entry_rounds + (TRIAL_ROUNDS if slot.has_delivered or key in delivering else 0)
            is_silent = slot.num_silent > grace_rounds and key not in delivering
            is_idle = slot.num_idle > max_idle and (key not in delivering or bool(self._applicants))
            if is_silent or is_idle or not self._facts.is_admitted(key):
                self._remove(key)
        self._applicants = set(filter(self._facts.is_admitted, self._applicants))

    def _add(self, key: bytes) -> bool:
        """Give `key` a regular slot if its approval or its known speed earns one, or else a slot for a trial."""
        speed = self._past_speeds.get(key, self._facts.get_known_speed(key))
        max_holders = max(self.capacity, len(self._slots))
        if self._free_regular_slot(key, speed):
            if len(self._slots) == max_holders and not self._displace_weakest(key):
                return False
            slot = _Slot(is_trial=False, round_tokens=0.0, speed_when_heard=speed)
            slot.recent_tokens.extend([speed] * SPEED_ROUNDS)
        elif len(self._slots) < self.capacity and not self._exceeds_new_keys(key):
            slot = _Slot()
        elif self._facts.is_approved(key) and not all(map(self._facts.is_approved, self._slots)):
            self._displace_weakest(key)
            slot = _Slot()
        else:
            return False
        self._slots[key] = slot
        self._applicants.discard(key)
        return True

    def _exceeds_new_keys(self, key: bytes) -> bool:
        if self._facts.is_approved(key):
            return False
        is_established = self._facts.is_established
        return not is_established(key) and sum(not is_established(holder) for holder in self._slots) >= MAX_NEW_KEYS

    def _free_regular_slot(self, key: bytes, speed: float) -> bool:
        """Return whether a guest with this speed gets a regular slot, and displace the slowest one if that takes it."""
        is_approved = self._facts.is_approved(key)
        if not (speed or is_approved):
            return False
        regular = [holder for holder, slot in reversed(self._slots.items()) if not slot.is_trial]
        if len(regular) < count_regular_slots(self.capacity):
            return True
        slowest = min(regular, key=self._rank)
        if is_approved != self._facts.is_approved(slowest):
            wins = is_approved
        else:
            wins = speed > 0 and speed >= DISPLACING_SPEEDUP * self._slots[slowest].speed
        if wins:
            self._remove(slowest)
        return wins

    def _displace_weakest(self, key: bytes) -> bool:
        """Free the newest trial slot for `key`, or else the slowest guest's. Only an approved key displaces another."""
        weakest = min(reversed(self._slots), key=self._rank, default=None)
        if weakest is None or self._facts.is_approved(weakest) > self._facts.is_approved(key):
            return False
        self._remove(weakest)
        return True

    def _rank(self, key: bytes) -> tuple[bool, bool, float]:
        slot = self._slots[key]
        return self._facts.is_approved(key), not slot.is_trial, slot.speed

    def _remove(self, key: bytes) -> None:
        slot = self._slots.pop(key)
        if slot.is_trial:
            self._trials_passed.append(slot.speed > 0)
        self._past_speeds.pop(key, None)
        self._past_speeds[key] = slot.speed_when_heard
        if len(self._past_speeds) > MAX_REMEMBERED_KEYS:
            del self._past_speeds[next(iter(self._past_speeds))]

    def _draw(self, count: int) -> list[bytes]:
        """Return the best applicants. A key's lot is fixed during a round, so asking more often does not help."""

        def compute_order(key: bytes) -> tuple[bool, bool, bytes]:
            has_had_turn = key in self._past_speeds
            return not self._facts.is_approved(key), has_had_turn, blake3(key, key=self._secret).digest()

        return heapq.nsmallest(count, self._applicants, key=compute_order)


def count_regular_slots(num_slots: int) -> int:
    """Return how many of an aggregator's slots are not kept for trials. A single slot is never kept."""
    return max(1, num_slots - max(1, int(TRIAL_SHARE * num_slots)))
