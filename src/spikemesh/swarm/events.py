"""Typed events that describe what happens to a node, and the bus that delivers them to listeners.

The bus is rate limited, so that peers cannot flood the log. Per minute, it delivers at most one event of each type
about each subject, and at most `MAX_EVENTS_PER_TYPE` of each type overall. Events beyond these limits are dropped, but
are counted in the `count` field of the next delivered event with the same type and subject.
"""

from __future__ import annotations

import math
import re
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import ClassVar

import msgspec

from spikemesh.advice import Interface, Remedy, Task, add_advice
from spikemesh.swarm.clock import Clock
from spikemesh.utils.units import format_bytes, format_loss

PERIOD_S = 60.0
MAX_EVENTS_PER_TYPE = 20
"""Maximum number of events of one type per period, across all peers."""
MAX_TRACKED_PAIRS = 4096
"""Maximum number of (event type, subject) pairs whose rate is tracked. The least recently used is forgotten first."""


def _to_snake_case(class_name: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "_", class_name).lower()


class Event(msgspec.Struct, frozen=True, kw_only=True, tag_field="event", tag=_to_snake_case):
    """Base class of events. `str(event)` is the log line. In JSON, "event" holds the class name in snake case.

    A subclass defines `describe`, and also `get_remedies` if the user can do something about the event.
    """

    is_important: ClassVar[bool] = False
    """Whether the event is shown without `--verbose`."""

    peer: str = ""
    """What the event is about: a node's public key in hex, the URL of shared storage, or "" for this node itself."""
    count: int = 1
    """How many occurrences this event stands for, including earlier ones that the rate limit dropped."""

    @property
    def subject(self) -> str:
        """Events of one type share a rate limit if they have the same subject."""
        return self.peer

    def describe(self) -> str:
        """Say what happened, without naming a flag or a subcommand."""
        raise NotImplementedError

    def get_remedies(self) -> Sequence[Remedy]:
        """Return what the user can do next, as alternatives."""
        return ()

    def word_for(self, interface: Interface) -> str:
        """Return the log line, with the remedies worded for `interface`."""
        return add_advice(self.describe(), self.get_remedies(), interface)

    def __str__(self) -> str:
        return self.word_for(Interface.PYTHON)


class PeerConnected(Event, frozen=True):
    """A peer became reachable."""

    is_important: ClassVar[bool] = True
    name: str

    def describe(self) -> str:
        suffix = f" ({self.name})" if self.name else ""
        return f"connected to peer {_shorten_id(self.peer)}{suffix}"


class PeerLost(Event, frozen=True):
    """A peer stopped responding."""

    def describe(self) -> str:
        return f"peer {_shorten_id(self.peer)} stopped responding"


class AccumulatorUpdated(Event, frozen=True):
    """The accumulator changed. The fields give its new number of updates and its digest."""

    num_updates: int
    digest: str

    def describe(self) -> str:
        return f"{self.num_updates} updates, digest {self.digest[:12]}"


class RecordRejected(Event, frozen=True):
    """A record or its delta failed validation. `kind` is "record" or "delta"."""

    is_important: ClassVar[bool] = True
    kind: str
    reason: str

    def describe(self) -> str:
        return f"rejected a {self.kind} from {_shorten_id(self.peer)}: {self.reason}"


class DeltaMissing(Event, frozen=True):
    """Records cannot be applied yet, because a delta is unavailable."""

    reason: str

    def describe(self) -> str:
        return f"records from {_shorten_id(self.peer)} are waiting for a delta: {self.reason}"


class FileDamaged(Event, frozen=True):
    """A file in the node's folder is missing or damaged. `peer` is its path, and `effect` says what happens next."""

    is_important: ClassVar[bool] = True
    effect: str

    def describe(self) -> str:
        return f"{self.peer} is missing or damaged. {self.effect}"


class PeerDiverged(Event, frozen=True):
    """A peer has the same records but a different accumulator. The peer or this node is faulty or malicious."""

    is_important: ClassVar[bool] = True

    def describe(self) -> str:
        return f"peer {_shorten_id(self.peer)} has the same records as this node but different merged weights"


class Recomputed(Event, frozen=True):
    """The node rebuilt its accumulator from its disk, because a peer disagreed with it."""

    is_important: ClassVar[bool] = True
    was_corrected: bool

    def describe(self) -> str:
        if self.was_corrected:
            return "this node's merged weights were wrong and have been recomputed. Its memory may be faulty"
        return "recomputed the merged weights and found no error"


class JoinedWithOtherData(Event, frozen=True):
    """This node starts to train alone, and the others' training has made the model worse on its held-out data."""

    is_important: ClassVar[bool] = True
    loss_nats: float
    initial_loss_nats: float
    is_attached: bool = False

    def describe(self) -> str:
        loss = format_loss(self.loss_nats, is_attached=self.is_attached)
        initial = format_loss(self.initial_loss_nats, is_attached=self.is_attached)
        return (
            f"the merged model has a loss of {loss} on this worker's held-out data, and the run's initial weights have "
            f"{initial}, so the others probably trained on different data. No reachable worker is training now, so "
            "this worker's training will overwrite their work"
        )

    def get_remedies(self) -> Sequence[Remedy]:
        return [Remedy("train while the others do"), Remedy("add data like theirs to yours")]


class DownloadingSnapshot(Event, frozen=True):
    """A snapshot download started."""

    num_bytes: int

    def describe(self) -> str:
        return f"downloading a {format_bytes(self.num_bytes)} snapshot from {_shorten_id(self.peer)}"


class BucketWasEmpty(Event, frozen=True):
    """The bucket `peer` did not have the run, so this node has uploaded it."""

    is_important: ClassVar[bool] = True

    def describe(self) -> str:
        return f"the run was not in {self.peer}, so this node uploaded it. For a shared disk, check that it is mounted"


class BucketObjectDamaged(Event, frozen=True):
    """The object at the URL `peer` is unusable, and this node cannot repair it."""

    is_important: ClassVar[bool] = True
    reason: str

    def describe(self) -> str:
        return f"{self.peer} is {self.reason}"

    def get_remedies(self) -> Sequence[Remedy]:
        return [Remedy("ask a member that is up to date to start its node, which repairs the bucket")]


class BucketObjectRepaired(Event, frozen=True):
    """The object at the URL `peer` was unusable. This node has uploaded it, or a snapshot that makes it unnecessary."""

    is_important: ClassVar[bool] = True
    reason: str
    by_snapshot: bool = False

    def describe(self) -> str:
        action = "uploaded a snapshot that replaces it" if self.by_snapshot else "uploaded it again"
        return f"{self.peer} was {self.reason}, so this node {action}"


class RolledBack(Event, frozen=True):
    """The admin has rolled the run back, so this worker has discarded its unfinished round and optimizer state."""

    is_important: ClassVar[bool] = True
    round: int

    def describe(self) -> str:
        return f"the admin rolled the run back; continuing after round {self.round} with a fresh optimizer state"


class OwnUpdateWithheld(Event, frozen=True):
    """This worker's update failed the self-check and was not published."""

    is_important: ClassVar[bool] = True
    reason: str

    def describe(self) -> str:
        return f"withheld this round's update and went back to the merged weights, because {self.reason}"


class OwnUpdateRefused(Event, frozen=True):
    """A sealer has refused this guest's update."""

    is_important: ClassVar[bool] = True
    reason: str

    def describe(self) -> str:
        return f"a sealer refused this round's update: {self.reason}"


class KeyInUse(Event, frozen=True):
    """Another node publishes with this node's key, and this node has no invite with which to admit a new key."""

    is_important: ClassVar[bool] = True

    def describe(self) -> str:
        return "another node uses this node's key"

    def get_remedies(self) -> Sequence[Remedy]:
        return [Remedy("stop one of the two"), Remedy("get a new ticket and replace the key", Task.NEW_IDENTITY)]


class GuestUpdateJudged(Event, frozen=True):
    """This node has validated an update from the guest `peer`. `state` is "accepted" or "refused"."""

    state: str
    reason: str

    def describe(self) -> str:
        suffix = f": {self.reason}" if self.reason else ""
        return f"{self.state} an update from guest {_shorten_id(self.peer)}{suffix}"


class Failure(Event, frozen=True):
    """An operation with a peer or with shared storage failed. The node retries it or tries another peer."""

    summary: str
    reason: str

    @property
    def subject(self) -> str:
        return f"{self.peer} {self.summary}"  # One kind of failure must not hide another.

    def describe(self) -> str:
        return f"{self.summary}: {self.reason}"


class ImportantFailure(Failure, frozen=True):
    """A failure that the user may be able to fix, and that is therefore shown by default."""

    is_important: ClassVar[bool] = True


def _shorten_id(peer: str) -> str:
    return peer[:10] or "an unknown peer"


Listener = Callable[[Event], None]


class EventBus:
    """Delivers a node's events to listeners, which must return quickly and must not raise."""

    def __init__(self, clock: Clock, *listeners: Listener) -> None:
        self._clock = clock
        self._listeners = listeners
        self._type_limits: dict[type[Event], _RateLimit] = {}
        self._peer_limits: OrderedDict[tuple[type[Event], str], _RateLimit] = OrderedDict()

    def emit(self, event: Event) -> None:
        """Deliver `event` to all listeners, unless it exceeds a rate limit. Any thread may call this."""
        event_type = type(event)
        now_s = self._clock.monotonic_s()
        peer_limit = self._peer_limits.setdefault((event_type, event.subject), _RateLimit(1))
        self._peer_limits.move_to_end((event_type, event.subject))
        if len(self._peer_limits) > MAX_TRACKED_PAIRS:
            self._peer_limits.popitem(last=False)
        type_limit = self._type_limits.setdefault(event_type, _RateLimit(MAX_EVENTS_PER_TYPE))
        if not peer_limit.has_capacity(now_s) or not type_limit.try_acquire(now_s):
            peer_limit.num_suppressed += 1
            return
        peer_limit.try_acquire(now_s)
        if peer_limit.num_suppressed:
            event = msgspec.structs.replace(event, count=event.count + peer_limit.num_suppressed)
        peer_limit.num_suppressed = 0
        for listener in self._listeners:
            listener(event)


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
