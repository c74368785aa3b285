"""The bus that delivers a node's events to its listeners. An event is a `Notice`.

The bus is rate limited, so that peers cannot flood the log. Per minute, it delivers at most one event with each code
about each subject, such as a peer, and at most `MAX_EVENTS_PER_CODE` with each code overall. Events beyond these limits
are dropped, but are included in the `count` of the next delivered event with the same code and subject.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable

import msgspec

from spikemesh.notices import Code, Notice
from spikemesh.swarm.clock import Clock

PERIOD_S = 60.0
MAX_EVENTS_PER_CODE = 20
"""Maximum number of events with one code per period, across all peers."""
MAX_TRACKED_TOPICS = 4096
"""Maximum number of (code, subject) pairs whose rate is tracked. The least recently used is forgotten first."""
UNLIMITED_CODES = frozenset({Code.RESULT_READY, Code.RUN_REOPENED, Code.TRAINING_FINISHED, Code.SETTINGS_CHANGED})
"""`Run.wait` follows the first two, so it would hang or return early if one were dropped. Each change of the settings
is announced only once."""

Listener = Callable[[Notice], None]


def describe_damaged_file(path: object, effect: str) -> Notice:
    """Return the event for a missing or damaged file in the node's folder. `effect` says what happens next."""
    return Notice.warning(Code.FILE_DAMAGED, f"{path} is missing or damaged. {effect}", path=str(path), effect=effect)


class EventBus:
    """Delivers a node's events to listeners, which must return quickly and must not raise."""

    def __init__(self, clock: Clock, *listeners: Listener) -> None:
        self._clock = clock
        self._listeners = listeners
        self._code_limits: dict[Code, _RateLimit] = {}
        self._topic_limits: OrderedDict[tuple[object, ...], _RateLimit] = OrderedDict()

    def emit(self, event: Notice) -> None:
        """Deliver `event` to all listeners, unless it exceeds a rate limit. Any thread may call this."""
        allowed = event if event.code in UNLIMITED_CODES else self._apply_limits(event)
        if allowed is not None:
            for listener in self._listeners:
                listener(allowed)

    def _apply_limits(self, event: Notice) -> Notice | None:
        """Return `event` with the number of events that it stands for, or None if it must be dropped."""
        topic = event.topic
        now_s = self._clock.monotonic_s()
        topic_limit = self._topic_limits.setdefault(topic, _RateLimit(1))
        self._topic_limits.move_to_end(topic)
        if len(self._topic_limits) > MAX_TRACKED_TOPICS:
            self._topic_limits.popitem(last=False)
        code_limit = self._code_limits.setdefault(event.code, _RateLimit(MAX_EVENTS_PER_CODE))
        if not topic_limit.has_capacity(now_s) or not code_limit.try_acquire(now_s):
            topic_limit.num_suppressed += 1
            return None
        topic_limit.try_acquire(now_s)
        if topic_limit.num_suppressed:
            event = msgspec.structs.replace(event, count=event.count + topic_limit.num_suppressed)
        topic_limit.num_suppressed = 0
        return event


class _RateLimit:
    """Allows `max_events` events per period."""

    def __init__(self, max_events: int) -> None:
        self._max_events = max_events
        self._period_start_s = -math.inf
        self._num_emitted = 0
        self.num_suppressed = 0

    def has_capacity(self, now_s: float) -> bool:
        return now_s - self._period_start_s >= PERIOD_S or self._num_emitted < self._max_events

    def try_acquire(self, now_s: float) -> bool:
        if not self.has_capacity(now_s):
            return False
        if now_s - self._period_start_s >= PERIOD_S:
            self._period_start_s = now_s
            self._num_emitted = 0
        self._num_emitted += 1
        return True
