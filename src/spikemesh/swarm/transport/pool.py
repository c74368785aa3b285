"""The pool of a node's open connections and of its connection attempts (*dials*) in progress.

`P2PTransport` asks the pool for a connection before each request, so that requests to one peer reuse a connection or
share a dial. The pool also limits the number of connections, per peer and in total. A peer can have several, for
example if both sides dial at once. Connections use QUIC through the iroh library, and a peer's ID is its public key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from spikemesh.errors import PeerUnreachable
from spikemesh.swarm.transport.base import Limits, MemberCheck, PeerAddress, Route, list_evictable
from spikemesh.swarm.transport.binding import IROH_ERRORS
from spikemesh.swarm.transport.connection import GOODBYE, Connection, WireBytes
from spikemesh.swarm.transport.dialing import Dialer
from spikemesh.swarm.transport.inflight import retrieve_exception
from spikemesh.swarm.transport.uplink import Uplink


class SharedDial:
    """A connection attempt shared by several requests.

    The attempt is canceled once no request is waiting for it, unless it `is_sweep`. A *sweep* looks for the peer at
    each of the run's relays, one shortly after another. Sweeps are rationed, so a request with a short timeout must not
    end one before it has reached the last relay.
    """

    def __init__(self, task: asyncio.Task[Connection], *, is_sweep: bool) -> None:
        self._task = task
        self._is_sweep = is_sweep
        self._num_waiting = 0
        task.add_done_callback(retrieve_exception)

    @property
    def is_over(self) -> bool:
        """Whether the attempt has ended or is being canceled, so that another request needs a new one."""
        return self._task.done() or self._task.cancelling() > 0

    async def wait(self, peer: PeerAddress) -> Connection:
        self._num_waiting += 1
        try:
            await asyncio.wait({self._task})
        finally:
            self._num_waiting -= 1
            if not self._num_waiting and not self._is_sweep:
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
        uplink: Uplink,
        dialer: Dialer,
    ) -> None:
        self._dialer = dialer
        self._limits = limits
        self._uplink = uplink
        self._on_connect = on_connect
        self._connections: dict[bytes, list[Connection]] = {}
        self._dials: dict[bytes, SharedDial] = {}
        self._closed_sent_bytes = 0
        self._closed_received_bytes = 0
        self.num_opened = 0
        self.departed: dict[bytes, None] = {}
        """The peers that closed their last connection because they were shutting down. An ordered set, oldest first."""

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
        self.departed.pop(connection.peer_id, None)
        self._dialer.record_connection(connection.peer_id)
        for old in connections[: -self._limits.max_connections_per_peer]:
            self.remove(old, b"too many connections")

    def evict_excess(self, is_member: MemberCheck, is_established: MemberCheck) -> None:
        """Close connections until the pool is within its limit.

        `list_evictable` says whose connections may be closed. Of those, the one that has been idle for the longest goes
        first, so that short visits do not interrupt a long download. Of busy connections, the oldest goes first.
        """
        while len(self) > self._limits.max_connections:
            connections = self.all()
            peer_ids = [connection.peer_id for connection in connections]
            num_guests = min(sum(map(is_established, peer_ids)), self._limits.max_guest_connections)
            if len(connections) <= self._limits.max_connections + num_guests:
                return
            evictable = set(list_evictable(peer_ids, is_member, is_established))
            candidates = [connection for connection in connections if connection.peer_id in evictable]
            candidates.sort(key=lambda connection: connection.opened_s)
            # The newest connection is spared. It looks idle only because its first request has not arrived yet.
            evicted = max(candidates[:-1] or candidates, key=lambda connection: connection.idle_s())
            self.remove(evicted, b"too many connections")

    def remove(self, connection: Connection, reason: bytes) -> None:
        """Close a connection and add its byte counts to the totals. Do nothing if it is not in the pool."""
        connections = self._connections.get(connection.peer_id, [])
        if connection not in connections:
            return
        connections.remove(connection)
        if not connections:
            del self._connections[connection.peer_id]
            if connection.has_peer_departed:
                self.departed[connection.peer_id] = None
            if len(self.departed) > self._limits.max_connections:  # Anyone can make up any number of IDs.
                del self.departed[next(iter(self.departed))]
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

    def find_routes(self) -> dict[bytes, Route]:
        """Return the route of the newest connection to each peer, where it is known."""
        routes: dict[bytes, Route] = {}
        for peer_id, connections in self._connections.items():
            route = connections[-1].find_route() if self._dialer.relay_urls else "direct"
            if route is not None:
                routes[peer_id] = route
        return routes

    async def dial(self, peer: PeerAddress) -> Connection:
        """Connect to `peer` and pass the connection to `on_connect`. Raise `PeerUnreachable` on failure or timeout."""
        dial = self._dials.get(peer.id)
        if dial is None or dial.is_over:
            relay_urls = self._dialer.choose_relays(peer, asyncio.get_running_loop().time())
            task = asyncio.ensure_future(self._connect(peer, relay_urls))
            dial = SharedDial(task, is_sweep=len(relay_urls) > 1)
            self._dials[peer.id] = dial
            task.add_done_callback(lambda _: self._forget_dial(peer.id))
        return await dial.wait(peer)

    def _forget_dial(self, peer_id: bytes) -> None:
        if peer_id in self._dials and self._dials[peer_id].is_over:
            del self._dials[peer_id]

    async def _connect(self, peer: PeerAddress, relay_urls: list[str]) -> Connection:
        quic = await self._dialer.connect(peer, relay_urls)
        try:
            connection = Connection(quic, self._limits, self._uplink)
        except IROH_ERRORS as error:
            raise PeerUnreachable(f"peer {peer} closed the connection") from error
        self._on_connect(connection)
        return connection

    def close(self) -> None:
        for dial in [*self._dials.values()]:
            dial.cancel()
        for connection in self.all():
            self.remove(connection, GOODBYE)
