"""Report when the node's relay server is unreachable.

A relay forwards traffic between peers that cannot connect directly. The networking library, iroh, silently keeps trying
to reconnect to a lost relay. Without the events in this module, the user would not notice the outage.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import ClassVar, Protocol

from spikemesh.advice import Remedy
from spikemesh.swarm.node import Clock, Event, EventBus

PERIOD_S = 30.0
TIMEOUT_S = 10.0
"""The time allowed for reaching the relay. It must exceed the 3 s that iroh spends probing the network at startup."""


class RelayUnreachable(Event, frozen=True):
    """The node cannot connect to its relay."""

    is_important: ClassVar[bool] = True

    def describe(self) -> str:
        return f"the relay {self.peer} is unreachable, so only peers with a direct connection can reach you. Retrying"

    def get_remedies(self) -> Sequence[Remedy]:
        return [Remedy("check the URL if this persists"), Remedy("use another relay", relay=...)]


class RelayReconnected(Event, frozen=True):
    """The node is connected to its relay again."""

    is_important: ClassVar[bool] = True

    def describe(self) -> str:
        return f"reconnected to the relay {self.peer}"


class RelayProbe(Protocol):
    """A function that returns whether the node is connected to its relay, waiting up to `timeout_s`."""

    def __call__(self, *, timeout_s: float) -> Awaitable[bool]: ...


class RelayMonitor:
    """Probes the relay at `url` periodically and emits an event when its reachability changes."""

    def __init__(self, url: str | None, is_relayed: RelayProbe, clock: Clock, events: EventBus) -> None:
        self._url = url
        self._is_relayed = is_relayed
        self._clock = clock
        self._events = events
        self.unreachable_url = ""
        """The relay's URL while it is unreachable, and empty otherwise."""

    async def run(self) -> None:
        """Probe the relay until canceled. Return immediately if the node has no relay."""
        while self._url is not None:
            if not await self._is_relayed(timeout_s=TIMEOUT_S):
                if not self.unreachable_url:
                    self._events.emit(RelayUnreachable(peer=self._url))
                self.unreachable_url = self._url
            elif self.unreachable_url:
                self._events.emit(RelayReconnected(peer=self._url))
                self.unreachable_url = ""
            await self._clock.sleep(PERIOD_S)
