"""The peer-to-peer transport: QUIC connections made with the iroh library and addressed by public key.

A transport has one iroh endpoint. Normally, one connection per peer carries the requests in both directions. Peers that
cannot connect directly meet through a relay. This module puts the parts together: `Dialer` opens connections,
`ConnectionPool` keeps them, `Dispatcher` limits incoming requests, and `Uplink` limits the upload rate.

When a peer's process is killed, iroh takes 30 s to report the connection as closed. The transport notices sooner. If
nothing arrives for a while during a request, not even a QUIC acknowledgment, the connection counts as *stale* and the
request is retried on a new connection. While waiting for a reply, the transport sends an empty datagram about once a
second. A live peer's QUIC stack acknowledges these datagrams, so a peer that is merely slow does not look stale.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any

from spikemesh.errors import PeerUnreachable
from spikemesh.swarm.transport.base import (
    Handler,
    Limits,
    MemberCheck,
    PeerAddress,
    TransportStatistics,
    assume_member,
    assume_stranger,
)
from spikemesh.swarm.transport.binding import IROH_ERRORS, free_canceled_results, free_garbage_later, speed_up_writes
from spikemesh.swarm.transport.connection import Connection, WireBytes, accept_connection
from spikemesh.swarm.transport.dialing import Dialer
from spikemesh.swarm.transport.endpoint import bind_endpoint, find_address, refuse_all, release_endpoint
from spikemesh.swarm.transport.inflight import InFlightRequests
from spikemesh.swarm.transport.pool import ConnectionPool
from spikemesh.swarm.transport.rate_limit import RateLimiter
from spikemesh.swarm.transport.relays import normalize_urls
from spikemesh.swarm.transport.serving import Dispatcher
from spikemesh.swarm.transport.uplink import Uplink

speed_up_writes()
if free_canceled_results():
    free_garbage_later()

STALE_AFTER_S = 1.0
"""This much silence during a request makes a connection stale. On slow links, the limit is four round trips."""

CLOSE_WAIT_S = 0.5

_SENT_COUNTERS = ("send_ipv4", "send_ipv6", "send_relay")
_RECEIVED_COUNTERS = ("recv_data_ipv4", "recv_data_ipv6", "recv_data_relay")
_COUNTER_MAX = 2**32 - 1  # The endpoint's counters saturate at this value.


class P2PTransport:
    """A `Transport` over QUIC.

    Args:
        secret_key: The node's identity, a 32-byte Ed25519 seed.
        bind: The `ip:port` to listen on. Port 0 means any free port. If a nonzero port is in use, `start` fails instead
            of picking another, because peers or a router's port forwarding may depend on the given port.
        last_port: The port that this node used last time. If the port in `bind` is 0, `last_port` is tried first.
        relay_urls: The relays for peers that cannot connect directly, from `resolve_relays`. The default is none. This
            node never contacts any other relay, even if a peer advertises one.
        contacts: The IDs of the peers from a ticket or an earlier start. If one of them or a member is dialed, every
            relay is tried, and not just the one that the peer has advertised.
        dial_timeout_s: The time allowed for establishing a connection.
        limits: Bounds on the resources that peers can consume.
        limiter: Caps the upload rate. The default is unlimited.

    Attributes:
        is_member: Returns whether a peer is a member. Part of the capacity in `limits` is reserved for members. It may
            be replaced at any time, because a new node learns who the members are only through this transport.
        is_established: Returns whether a peer is an established guest, which keeps its connection during a flood.
    """

    def __init__(
        self,
        *,
        secret_key: bytes,
        bind: str = "0.0.0.0:0",
        last_port: int = 0,
        relay_urls: Sequence[str] = (),
        contacts: Collection[bytes] = (),
        dial_timeout_s: float = 5.0,
        limits: Limits | None = None,
        is_member: MemberCheck = assume_member,
        is_established: MemberCheck = assume_stranger,
        limiter: RateLimiter | None = None,
    ) -> None:
        if len(secret_key) != 32:
            raise ValueError(f"secret_key must be a 32-byte Ed25519 seed, got {len(secret_key)} bytes")
        self._secret_key = secret_key
        self._bind = bind
        self._last_port = last_port
        self._dialer = Dialer(
            normalize_urls(relay_urls), lambda peer_id: peer_id in contacts or self.is_member(peer_id), dial_timeout_s
        )
        self._limits = limits or Limits()
        self.is_member = is_member
        self.is_established = is_established
        self._uplink = Uplink(limiter or RateLimiter(), lambda peer_id: self.is_member(peer_id))
        self._pool = ConnectionPool(self._limits, self._register, uplink=self._uplink, dialer=self._dialer)
        self._requests = InFlightRequests()
        self._tasks: set[asyncio.Task[None]] = set()
        self._wire_bytes = WireBytes(sent=0, received=0)
        self._endpoint: Any = None
        self._final_address: PeerAddress | None = None
        self._dispatcher: Dispatcher | None = None
        self._closed = False

    @property
    def address(self) -> PeerAddress:
        if self._final_address is not None:
            return self._final_address
        if self._endpoint is None:
            raise ValueError("the address is not available before start() is called")
        return find_address(self._endpoint)

    async def wait_for_relay(self, timeout_s: float) -> bool:
        """Return whether a relay accepts this node within `timeout_s`. This requires `open` and `relay_urls`."""
        try:
            await asyncio.wait_for(self._endpoint.online(), timeout_s)
            return True
        except (TimeoutError, *IROH_ERRORS):
            return False

    async def start(self, handler: Handler) -> None:
        if self._dispatcher is None:
            await self.open()
        assert self._dispatcher is not None
        if self._dispatcher.handler is not None or self._closed:
            raise ValueError("a transport can be started only once")
        self._dispatcher.handler = handler

    async def open(self) -> None:
        if self._endpoint is not None or self._closed:
            raise ValueError("a transport can be opened only once")
        relay_urls = self._dialer.relay_urls
        self._endpoint = await bind_endpoint(self._bind, self._last_port, self._secret_key, relay_urls)
        self._dialer.endpoint = self._endpoint
        if relay_urls:
            # The scout is a second endpoint with a throwaway key. It tries a peer's direct addresses first, because a
            # wrong node that answers the main endpoint would make the peer unreachable for a minute.
            host, _, _ = self._bind.rpartition(":")
            self._dialer.scout = await bind_endpoint(f"{host}:0", 0, secrets.token_bytes(32), ())
            self._spawn(refuse_all(self._dialer.scout))
        self._dispatcher = Dispatcher(None, self._limits, lambda peer_id: self.is_member(peer_id))
        self._spawn(self._accept())
        self._spawn(self._close_idle())

    def _spawn(self, work: Any) -> asyncio.Task[None]:
        task: asyncio.Task[None] = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def request(self, peer: PeerAddress, message: bytes, *, timeout_s: float, max_reply_bytes: int) -> bytes:
        if self._dispatcher is None or self._closed:
            raise PeerUnreachable(f"cannot send to peer {peer}: this node's transport is not open")
        return await self._requests.run(
            self._request_with_retry(peer, message, timeout_s, max_reply_bytes),
            timeout_s=timeout_s,
            timeout_message=f"peer {peer} did not reply within {timeout_s:g} s",
            closed_message=f"peer {peer} had not replied when this node's transport was closed",
        )

    async def _request_with_retry(
        self, peer: PeerAddress, message: bytes, timeout_s: float, max_reply_bytes: int
    ) -> bytes:
        """Try an existing connection first. If it turns out to be dead, retry once on a new one."""
        connection = self._pool.choose(peer.id)
        if connection is not None:
            try:
                return await _request_while_alive(connection, peer, message, max_reply_bytes, timeout_s)
            except (_StaleConnection, *IROH_ERRORS) as error:
                if connection.is_open and not isinstance(error, _StaleConnection):
                    raise PeerUnreachable(f"peer {peer} aborted its reply") from error
                self._drop_dead(connection)
        connection = self._pool.newest(peer.id)
        if connection is None:
            connection = await self._pool.dial(peer)
        try:
            return await _request_while_alive(connection, peer, message, max_reply_bytes, timeout_s)
        except _StaleConnection:
            self._drop_dead(connection)
            raise PeerUnreachable(f"peer {peer} stopped responding") from None
        except IROH_ERRORS as error:
            raise PeerUnreachable(f"peer {peer} closed the connection") from error

    def _drop_dead(self, connection: Connection) -> None:
        """Close a dead connection.

        If the peer has no newer connection, the peer has probably stopped, so close all connections to that peer.
        """
        if self._pool.newest(connection.peer_id) in (connection, None):
            self._pool.remove_peer(connection.peer_id, b"stale")
        else:
            self._pool.remove(connection, b"stale")

    def _register(self, connection: Connection) -> None:
        """Add a new connection to the pool and start serving its requests."""
        if self._closed:
            connection.close(b"closed")
            return
        self._pool.add(connection)
        self._pool.evict_excess(self.is_member, self.is_established)
        self._spawn(self._serve_until_closed(connection))

    async def _serve_until_closed(self, connection: Connection) -> None:
        assert self._dispatcher is not None
        try:
            await connection.serve(self._dispatcher)
        finally:
            self._pool.remove(connection, b"closed")

    async def _accept(self) -> None:
        """Accept incoming connections.

        If too many handshakes are in progress, the oldest is given up. A peer's key is unknown until its handshake
        ends, so refusing the newest would let anyone lock out the members with handshakes that never end.
        """
        handshakes: list[asyncio.Task[None]] = []
        while (incoming := await self._endpoint.accept_next()) is not None:
            handshakes = [handshake for handshake in handshakes if not handshake.done()]
            if len(handshakes) >= self._limits.max_connections:
                handshakes.pop(0).cancel()
            handshakes.append(self._spawn(self._finish_handshake(incoming)))

    async def _finish_handshake(self, incoming: Any) -> None:
        with suppress(TimeoutError, *IROH_ERRORS):
            connection = await accept_connection(incoming, self._limits, self._uplink, self._dialer.timeout_s)
            self._register(connection)

    async def _close_idle(self) -> None:
        while True:
            await asyncio.sleep(self._limits.idle_timeout_s / 4)
            for connection in self._pool.all():
                if connection.idle_s() >= self._limits.idle_timeout_s:
                    self._pool.remove(connection, b"idle")

    def is_sending(self, peer_id: bytes) -> bool:
        return self._dispatcher is not None and self._dispatcher.is_sending(peer_id)

    def statistics(self) -> TransportStatistics:
        """Return a snapshot of the counters.

        iroh counts the bytes on the network in two places. The endpoint's counters include refused and failed
        handshakes, but stop at 4 GiB. The connections' counters omit those handshakes, but have no such limit. Both can
        undercount, so the larger count is reported.
        """
        counts = [self._wire_bytes, self._pool.wire_bytes()]
        if self._endpoint is not None:
            counters = self._endpoint.stats()
            sent = _sum_counters(counters, _SENT_COUNTERS)
            received = _sum_counters(counters, _RECEIVED_COUNTERS)
            counts.append(WireBytes(sent, received))
        self._wire_bytes = WireBytes(
            sent=max(count.sent for count in counts), received=max(count.received for count in counts)
        )
        return TransportStatistics(
            num_connections=len(self._pool),
            num_connections_opened=self._pool.num_opened,
            num_requests_open=self._dispatcher.handler_permits.num_taken if self._dispatcher else 0,
            wire_sent_bytes=self._wire_bytes.sent,
            wire_received_bytes=self._wire_bytes.received,
            routes=self._pool.find_routes(),
            departed=frozenset(self._pool.departed),
        )

    async def close(self) -> None:
        if self._closed or self._endpoint is None:
            self._closed = True
            return
        self._final_address = self.address
        self._closed = True
        await self._requests.close()
        self._pool.close()
        await self._dialer.health.close()
        # `endpoint.close()` notifies connected peers at once, and then waits for pending connection attempts to end.
        # Those attempts no longer matter, so the timeout cuts that wait short.
        endpoints = [endpoint for endpoint in (self._endpoint, self._dialer.scout) if endpoint is not None]
        closings = [endpoint.close() for endpoint in endpoints]
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*closings, return_exceptions=True), CLOSE_WAIT_S)
        for task in [*self._tasks]:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self.statistics()  # This saves the endpoint's counters.
        for endpoint in endpoints:
            release_endpoint(endpoint)
        self._endpoint = None
        self._dialer.endpoint = None
        self._dialer.scout = None


class _StaleConnection(Exception):
    """Nothing arrived on a connection while a request was pending."""


async def _request_while_alive(
    connection: Connection, peer: PeerAddress, message: bytes, max_reply_bytes: int, timeout_s: float
) -> bytes:
    """Send a request and return the reply. Raise `_StaleConnection` as soon as the peer is silent for too long."""
    round_trip_s = connection.round_trip_s()
    stale_after_s = max(STALE_AFTER_S, 4 * round_trip_s)
    wait_s = min(stale_after_s, timeout_s / 3)  # Leave time for a retry.
    wait_s = max(2 * round_trip_s, wait_s)  # But always leave time for an acknowledgment to arrive.
    sent: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    task = asyncio.ensure_future(connection.request(peer, message, max_reply_bytes, sent))
    done_or_sent: set[asyncio.Future[Any]] = {task, sent}
    try:
        await asyncio.wait(done_or_sent, return_when=asyncio.FIRST_COMPLETED)
        num_received = sent.result() if sent.done() else 0
        while True:
            done, _ = await asyncio.wait({task}, timeout=wait_s)
            if done:
                return task.result()
            if connection.num_datagrams_received() == num_received:
                raise _StaleConnection
            num_received = connection.num_datagrams_received()
            connection.ping()
    finally:
        task.cancel()


def _sum_counters(counters: Any, names: tuple[str, ...]) -> int:
    """Sum the named endpoint counters, or return 0 if one of them has saturated."""
    values = [counters[f"socket:{name}"].value for name in names if f"socket:{name}" in counters]
    return 0 if _COUNTER_MAX in values else sum(values)
