"""Decide which guests an aggregator takes, so that neither a crowd nor a flood of keys displaces those who work.

A guest keeps its slot from round to round, while it checks in and its updates are used. Slots that become free are
drawn by lot among the guests that wait. Time is counted in rounds, so no slot expires while the aggregator
sleeps. See docs/design/one-pc.md.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Collection, Set
from dataclasses import dataclass, replace

from blake3 import blake3

from spikemesh.public.aggregator.schedule import FIRST_BYTES_PER_S
from spikemesh.public.aggregator.traffic import AggregatorTraffic
from spikemesh.public.limits import MAX_NEW_KEYS, MIN_GRACE_S
from spikemesh.run.config.link import Link

GRACE_ROUNDS = 3
"""A slot expires after this many rounds of silence, unless they are shorter than `MIN_GRACE_S`."""

ENTRY_BYTES_PER_PARAMETER = 9
"""A newcomer downloads the initial weights and a snapshot before it can train."""

MAX_APPLICANTS = 4096


@dataclass
class _Slot:
    num_silent: int = 0
    """The number of rounds that have ended since the guest last asked."""
    num_idle: int = 0
    """The same since it got the slot, or last delivered a good update."""
    num_good_fragments: int = 0
    has_worked: bool = False


class Slots:
    """The slots of one aggregator.

    Args:
        secret: 32 bytes that guests cannot guess. Otherwise they could choose keys that win the lot.

    Attributes:
        capacity: The number of slots.
    """

    def __init__(
        self, link: Link, traffic: AggregatorTraffic, secret: bytes, is_established: Callable[[bytes], bool]
    ) -> None:
        self.link = link
        self._secret = secret
        self._is_established = is_established
        self._slots: dict[bytes, _Slot] = {}  # The oldest comes first.
        self._applicants = set[bytes]()  # The keys that have asked in vain during this round.
        self._num_losers = 0  # How many applicants the last lot has left without a slot.
        self._returned = set[bytes]()  # Established keys that have taken a slot, and have not worked since.
        self.capacity = traffic.count_slots(link)

    @property
    def holders(self) -> Collection[bytes]:
        """The keys that have a slot, in the order in which they got it. This view follows later changes."""
        return self._slots.keys()

    @property
    def num_waiting(self) -> int:
        return max(self._num_losers, len(self._applicants))

    def take(self, key: bytes) -> bool:
        """Return whether `key` has a slot or gets one now. Otherwise it takes part in the next lot."""
        if key in self._slots:
            self._slots[key].num_silent = 0
            return True
        if (len(self._slots) < self.capacity or self._displace_newcomer(key)) and self._add(key):
            return True
        self._applicants.add(key)
        if len(self._applicants) > MAX_APPLICANTS:  # Forget those that can no longer win.
            self._applicants = set(self._draw(MAX_APPLICANTS // 2))
        return False

    def record_work(self, key: bytes, num_fragments: int = 1) -> None:
        """Note a good fragment. Once a guest has delivered `num_fragments`, which make an update, extend its slot."""
        slot = self._slots.get(key, _Slot())
        slot.num_good_fragments += 1
        if slot.num_good_fragments >= num_fragments:
            self._returned.discard(key)
            slot.num_good_fragments = 0
            slot.num_idle = 0
            slot.has_worked = True

    def record_rejection(self, key: bytes) -> None:
        """Treat a guest as if it had never worked. Noise that passes once by luck would otherwise keep its slot."""
        if key in self._slots:
            self._slots[key].has_worked = False

    def end_round(self, traffic: AggregatorTraffic, delivering: Set[bytes]) -> None:
        """Free the slots that have expired, except those of the `delivering` keys, and draw lots for them."""
        grace_rounds = max(GRACE_ROUNDS, MIN_GRACE_S / traffic.round_s)
        entry_s = ENTRY_BYTES_PER_PARAMETER * traffic.num_coordinates / FIRST_BYTES_PER_S
        entry_rounds = math.ceil(entry_s / traffic.round_s)
        for key, slot in list(self._slots.items()):
            slot.num_silent += 1
            slot.num_idle += 1
            max_idle = max(entry_rounds, grace_rounds) if slot.has_worked else entry_rounds
            if key not in delivering and (slot.num_silent > grace_rounds or slot.num_idle > max_idle):
                del self._slots[key]

        # Shorter rounds take slots away. The members' traffic varies, so it only keeps further guests out.
        self.capacity = traffic.count_slots(self.link)
        num_kept = replace(traffic, member_bytes=0.0).count_slots(self.link)
        established_first = sorted(self._slots, key=lambda key: not self._is_established(key))
        for key in established_first[num_kept:]:
            del self._slots[key]

        for key in self._draw(self.capacity - len(self._slots)):
            self._add(key)
        self._num_losers = len(self._applicants)
        self._applicants = set()
        self._returned = set(filter(self._is_established, self._returned))
        self._secret = blake3(self._secret).digest()

    def _has_precedence(self, key: bytes) -> bool:
        """An established guest comes first once. It could otherwise hold a slot forever without working."""
        return self._is_established(key) and key not in self._returned

    def _displace_newcomer(self, key: bytes) -> bool:
        """If `key` has precedence, free the newest slot of a key that has never worked. Return whether one is free."""
        if not self._has_precedence(key):
            return False
        for holder, slot in reversed(self._slots.items()):
            if not slot.has_worked and not self._is_established(holder):
                del self._slots[holder]
                return True
        return False

    def _add(self, key: bytes) -> bool:
        """Give `key` a free slot, unless it is new and too many new keys have one."""
        if self._is_established(key):
            self._returned.add(key)
        elif sum(not self._is_established(holder) for holder in self._slots) >= MAX_NEW_KEYS:
            return False
        self._slots[key] = _Slot()
        self._applicants.discard(key)
        return True

    def _draw(self, count: int) -> list[bytes]:
        """Return the best applicants. A key's lot is fixed during a round, so asking more often does not help."""

        def compute_order(key: bytes) -> tuple[bool, bytes]:
            return not self._has_precedence(key), blake3(key, key=self._secret).digest()

        return heapq.nsmallest(count, self._applicants, key=compute_order)
