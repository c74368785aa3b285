"""Whether this node's relay is there. iroh goes on trying one that is not, and says nothing of it."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import ClassVar, Protocol

from spikemesh.node import Clock, Event, EventBus

PERIOD_S = 30.0
TIMEOUT_S = 10.0
"""At the start iroh measures for 3 s where it is."""


class RelayUnreachable(Event, frozen=True):
    """The node's relay does not take it in."""

    is_important: ClassVar[bool] = True

    def __str__(self) -> str:
        return (
            f"the relay {self.peer} does not answer: who cannot dial you cannot reach you. It is tried again; if it "
            "stays away, look whether its URL is right, or join with another --relay"
        )


class RelayReconnected(Event, frozen=True):
    """The node's relay takes it in again."""

    is_important: ClassVar[bool] = True

    def __str__(self) -> str:
        return f"the relay {self.peer} is back"


class RelayProbe(Protocol):
    """As `P2PTransport.is_relayed`."""

    def __call__(self, *, timeout_s: float) -> Awaitable[bool]: ...


class RelayMonitor:
    """Looks after the relay with this URL, if there is one."""

    def __init__(self, url: str | None, is_relayed: RelayProbe, clock: Clock, events: EventBus) -> None:
        self._url, self._is_relayed, self._clock, self._events = url, is_relayed, clock, events
        self.unreachable_url = ""
        """Its URL while it does not answer."""

    async def run(self) -> None:
        while self._url is not None:
            if not await self._is_relayed(timeout_s=TIMEOUT_S):
                if not self.unreachable_url:
                    self._events.emit(RelayUnreachable(peer=self._url))
                self.unreachable_url = self._url
            elif self.unreachable_url:
                self._events.emit(RelayReconnected(peer=self._url))
                self.unreachable_url = ""
            await self._clock.sleep(PERIOD_S)
