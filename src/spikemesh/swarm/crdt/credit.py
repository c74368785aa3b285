"""Find who has trained some updates: the signer of a member's update, and the guests that an aggregate lists."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from spikemesh.swarm.crdt.records import Update

MIN_ACTIVE_UPDATES = 32
MAX_ACTIVE_UPDATES = 2048
"""The bounds on the number of newest updates whose workers count as active."""


class Credit(NamedTuple):
    """The number of updates that a member or guest has trained, and their tokens."""

    num_updates: int = 0
    num_tokens: int = 0


def add_up_credit(updates: Iterable[Update]) -> dict[bytes, Credit]:
    """Return the credit of each member and guest who has trained a part of `updates`, by key."""
    totals: dict[bytes, Credit] = {}

    def add(key: bytes, num_updates: int, num_tokens: int) -> None:
        total = totals.get(key, Credit())
        totals[key] = Credit(total.num_updates + num_updates, total.num_tokens + num_tokens)

    for update in updates:
        if update.aggregate is None:
            add(update.signer, 1, update.num_tokens)
        for entry in update.aggregate or ():
            if entry.num_updates:
                add(entry.key, entry.num_updates, entry.num_tokens)
    return totals


def find_active_workers(newest_first: Iterable[Update]) -> frozenset[bytes]:
    """Return the members and guests of the newest updates, going back until each has had time for about two."""
    active = set[bytes]()
    num_seen = 0
    for update in newest_first:
        keys = update.counts
        active.update(keys)
        num_seen += len(keys)
        if num_seen >= min(max(MIN_ACTIVE_UPDATES, 2 * len(active)), MAX_ACTIVE_UPDATES):
            break
    return frozenset(active)
