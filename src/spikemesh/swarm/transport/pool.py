"""The pool of a node's open connections and of its connection attempts (dials) in progress.

Connections use QUIC through the iroh library. A peer's ID is its public key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from spikemesh.errors import OtherProtocol, PeerUnreachable
from spikemesh.swarm.transport.base import ActiveMemberCheck, Limits, PeerAddress
from spikemesh.swarm.transport.binding import IROH_ERRORS
from spikemesh.swarm.transport.connection import Connection, WireBytes, to_iroh_address
from spikemesh.swarm.transport.inflight import retrieve_exception
from spikemesh.swarm.transport.rate_limit import RateLimiter

ALPN = b"spikemesh/3"
"""The protocol name and version that both sides must agree on in the QUIC handshake."""
NO_COMMON_PROTOCOL = "peer doesn't support any known protocol"


class SharedDial:
    """A connection attempt shared by several requests. The attempt is canceled once no request is waiting for it."""

    def __init__(self, task: asyncio.Task[Connection]) -> None:
        self._task = task
        self._num_waiting = 0
        task.add_done_callback(retrieve_exception)

    async def wait(self, peer: PeerAddress) -> Connection:
        self._num_waiting += 1
        try:
            await asyncio.wait({self._task})
        finally:
            self._num_waiting -= 1
            if not self._num_waiting:
                self._task.cancel()
        if self._task.cancelled():
            raise PeerUnreachable(f"this node's transport was closed while connecting to peer {peer}")
        return self._task.result()

    def cancel(self) -> None:
        self._task.cancel()


class ConnectionPool:
    """Open connections per peer, oldest first. After a peer restarts, its newest connection is the live one."""

    def __init__(
        self,
        limits: Limits,
        on_connect: Callable[[Connection], None],
        *,
        limiter: RateLimiter,
        relay_url: str | None = None,
    ) -> None:
        self.endpoint: Any = None
        self._relay_url = relay_url
        self._limits = limits
        self._limiter = limiter
        self._on_connect = on_connect
        self._connections: dict[bytes, list[Connection]] = {}
        self._dials: dict[bytes, SharedDial] = {}
        self._closed_sent_bytes = 0
        self._closed_received_bytes = 0
        self.num_opened = 0

    def __len__(self) -> int:
        return sum(len(connections) for connections in self._connections.values())

    def all(self) -> list[Connection]:
        return [connection for connections in self._connections.values() for connection in connections]

    def newest(self, peer_id: bytes) -> Connection | None:
        """Return the most recent open connection to a peer, regardless of which side opened it."""
        connections = reversed(self._connections.get(peer_id, []))
        return next((connection for connection in connections if connection.is_open), None)

    def choose(self, peer_id: bytes) -> Connection | None:
        """Pick the connection for the next request to a peer, or return None if there is none.

        This is normally the newest connection, because a peer that reconnects stops using its older connections. But
        if requests still arrive on an older connection, several processes must be running with that peer's key. Each
        process may hold data that the others lack, so in that case this method rotates through their connections.
        """
        newest = self.newest(peer_id)
        if newest is None:
            return None
        others = [
            connection
            for connection in self._connections[peer_id]
            if connection.is_open and connection.last_incoming_s > newest.opened_s
        ]
        chosen = min([newest, *others], key=lambda connection: connection.last_chosen_s)
        chosen.last_chosen_s = asyncio.get_running_loop().time()
        return chosen

    def add(self, connection: Connection) -> None:
        """Add a connection. If the peer now has too many connections, close the oldest ones."""
        connections = self._connections.setdefault(connection.peer_id, [])
        connections.append(connection)
        self.num_opened += 1
        for old in connections[: -self._limits.max_connections_per_peer]:
            self.remove(old, b"too many connections")

    def evict_excess(self, is_active_member: ActiveMemberCheck) -> None:
        """Close the oldest connections until the pool is within its limit.

        While other peers hold more than a third of the connections, this closes only their connections, so that a
        flood of new peers cannot push out all active members. Once other peers hold a third or less, this closes the
        oldest connection of any peer, so that active members cannot lock out new peers.
        """
        while len(self) > self._limits.max_connections:
            connections = sorted(self.all(), key=lambda connection: connection.opened_s)
            others = [connection for connection in connections if not is_active_member(connection.peer_id)]
            candidates = others if 3 * len(others) > len(connections) else connections
            self.remove(candidates[0], b"too many connections")

    def remove(self, connection: Connection, reason: bytes) -> None:
        """Close a connection and add its byte counts to the totals. Do nothing if it is not in the pool."""
        connections = self._connections.get(connection.peer_id, [])
        if connection not in connections:
            return
        connections.remove(connection)
        if not connections:
            del self._connections[connection.peer_id]
        connection.close(reason)
        sent, received = connection.wire_bytes()
        self._closed_sent_bytes += sent
        self._closed_received_bytes += received

    def remove_peer(self, peer_id: bytes, reason: bytes) -> None:
        """Close all connections to a peer.

        This is needed after a peer has restarted at a new address. If any connection to the old address stays open,
        iroh keeps trying the old address for 30 s instead of dialing the new address.
        """
        for connection in [*self._connections.get(peer_id, [])]:
            self.remove(connection, reason)

    def wire_bytes(self) -> WireBytes:
        """Return the UDP payload bytes sent and received on all open and closed connections."""
        counts = [connection.wire_bytes() for connection in self.all()]
        return WireBytes(
            sent=self._closed_sent_bytes + sum(count.sent for count in counts),
            received=self._closed_received_bytes + sum(count.received for count in counts),
        )

    async def dial(self, peer: PeerAddress, timeout_s: float) -> Connection:
        """Connect to `peer` and pass the connection to `on_connect`. Raise `PeerUnreachable` on failure or timeout."""
        dial = self._dials.get(peer.id)
        if dial is None:
            task = asyncio.ensure_future(self._connect(peer, timeout_s))
            dial = SharedDial(task)
            self._dials[peer.id] = dial
            task.add_done_callback(lambda _: self._dials.pop(peer.id, None))
        return await dial.wait(peer)

    async def _connect(self, peer: PeerAddress, timeout_s: float) -> Connection:
        try:
            async with asyncio.timeout(timeout_s):
                quic = await self.endpoint.connect(to_iroh_address(peer, self._relay_url), ALPN)
                connection = Connection(quic, self._limits, self._limiter)
            self._on_connect(connection)
            return connection
        except TimeoutError:
            raise PeerUnreachable(f"peer {peer} did not accept a connection within {timeout_s:g} s") from None
        except IROH_ERRORS as error:
            if NO_COMMON_PROTOCOL in repr(error):
                raise OtherProtocol(
                    f"peer {peer} uses an incompatible version of the spikemesh protocol. Install the version that the "
                    "run uses."
                ) from error
            raise PeerUnreachable(f"cannot connect to peer {peer}. Check its ID and address.") from error

    def close(self) -> None:
        for dial in [*self._dials.values()]:
            dial.cancel()
        for connection in self.all():
            self.remove(connection, b"closed")
