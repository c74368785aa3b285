"""Tell the user when the node's relays are unreachable.

By default, a node uses the public relays of iroh, its networking library. iroh silently keeps trying to reconnect to a
lost relay, so without the events in this module, the user would not notice the outage.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from spikemesh.notices import Code, Notice
from spikemesh.swarm.clock import Clock
from spikemesh.swarm.events import EventBus
from spikemesh.swarm.node import Node
from spikemesh.utils.system.proxy import advise_on_peers

if TYPE_CHECKING:
    from spikemesh.swarm.transport.relays import Relays

PERIOD_S = 30.0
TIMEOUT_S = 10.0
"""The time allowed for reaching the relay. It must exceed the 3 s that iroh spends probing the network at startup."""


def is_cut_off(node: Node) -> bool:
    """Return whether the node knows peers, but has neither a reachable peer nor a bucket."""
    return bool(node.peers.addresses()) and not node.peers.num_reachable() and not node.buckets


class RelayMonitor:
    """Probes the relays periodically, and emits an event when an outage begins or ends.

    Many runs have no internet access on purpose. Unreachable public relays therefore count as an outage only while
    the node `is_cut_off`.

    Args:
        wait_for_relay: Returns whether the node is connected to a relay, after waiting up to the given seconds.
    """

    def __init__(
        self,
        relays: Relays,
        wait_for_relay: Callable[[float], Awaitable[bool]],
        is_cut_off: Callable[[], bool],
        clock: Clock,
        events: EventBus,
    ) -> None:
        self.relays = relays
        self._wait_for_relay = wait_for_relay
        self._is_cut_off = is_cut_off
        self._clock = clock
        self._events = events
        self._has_reported_outage = False

    @property
    def unreachable(self) -> str:
        """The name of the relays during an outage, and empty otherwise."""
        return str(self.relays) if self._has_reported_outage and self._are_needed() else ""

    def _are_needed(self) -> bool:
        return not self.relays.is_public or self._is_cut_off()

    async def run(self) -> None:
        """Probe the relays until canceled. Return immediately if the node has none."""
        relays = str(self.relays)
        while self.relays.urls:
            is_connected = await self._wait_for_relay(TIMEOUT_S)
            if is_connected and self._has_reported_outage:
                self._events.emit(Notice.info(Code.RELAY_RECONNECTED, f"reconnected to {relays}", relays=relays))
                self._has_reported_outage = False
            elif not is_connected and not self._has_reported_outage and self._are_needed():
                text = f"cannot reach {relays}, so only peers with a direct connection can reach you. Retrying"
                hint = advise_on_peers() or "Check your network if this persists, or use another relay (--relay)."
                self._events.emit(Notice.warning(Code.RELAY_UNREACHABLE, text, hint=hint, relays=relays))
                self._has_reported_outage = True
            await self._clock.sleep(PERIOD_S)
