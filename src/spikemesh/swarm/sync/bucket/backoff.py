"""Exponential backoff for the objects in a bucket, so that one that keeps failing costs little.

Time is counted in polls of the bucket. The owner of a `Backoff` calls `start_poll` once per poll, skips each object
that is not `is_due`, and calls `postpone` after an attempt that it does not want to repeat at once. An object's key is
its hash or its name.
"""

from __future__ import annotations

import math
from typing import NamedTuple

MAX_ENTRIES = 65_536
"""Maximum number of objects whose attempts are remembered. The one that was tried longest ago is forgotten first."""

LONG_WAIT_POLLS = 256
"""The longest wait between two attempts on an object. It keeps junk that an attacker has written from costing much."""

SHORT_WAIT_POLLS = 16
"""The longest wait if an attempt is cheap, or if a member's signature shows that the object is not junk."""


class _Entry(NamedTuple):
    num_attempts: int = 0
    due_poll: int = 0


class Backoff:
    """Allows another attempt on an object after 1, 2, 4 and more polls, up to a limit."""

    def __init__(self) -> None:
        self._entries: dict[bytes | str, _Entry] = {}
        self._poll = 0

    def start_poll(self) -> None:
        self._poll += 1

    def is_due(self, key: bytes | str) -> bool:
        return self._entries.get(key, _Entry()).due_poll <= self._poll

    def count_attempts(self, key: bytes | str) -> int:
        return self._entries.get(key, _Entry()).num_attempts

    def postpone(self, key: bytes | str, max_wait_polls: int = LONG_WAIT_POLLS) -> None:
        """Count an attempt, and schedule the next one."""
        previous = self._entries.pop(key, _Entry())
        wait_polls = 2 ** min(previous.num_attempts, int(math.log2(max_wait_polls)))
        self._entries[key] = _Entry(previous.num_attempts + 1, self._poll + wait_polls)
        if len(self._entries) > MAX_ENTRIES:
            oldest = next(iter(self._entries))
            del self._entries[oldest]

    def make_all_due(self) -> None:
        """End all waits. The attempts still count, so an object that fails again gets a long wait at once."""
        self._entries = {key: _Entry(entry.num_attempts) for key, entry in self._entries.items()}
