"""A simulated network in which each node's link has a limited speed, and the real transport's limits apply.

The transports keep their connections in the real `ConnectionPool`, and take the permits of the real `Dispatcher`. QUIC
is replaced: a connection costs a round trip and a few kB, and large messages share the links at both ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

from spikemesh.errors import PeerRefused, PeerUnreachable
from spikemesh.swarm.codec import BlobPart, GetBlob, decode_message
from spikemesh.swarm.transport import Handler, Limits, MemberCheck, PeerAddress, TransportStatistics, assume_stranger
from spikemesh.swarm.transport.base import SMALL_MESSAGE_BYTES
from spikemesh.swarm.transport.pool import ConnectionPool
from spikemesh.swarm.transport.serving import Dispatcher

ROUND_TRIP_S = (0.04, 0.2)
HANDSHAKE_BYTES = 4000
"""What opening a connection costs in each direction."""
MESSAGE_OVERHEAD_BYTES = 200
PACKET_OVERHEAD = 0.04
ACKNOWLEDGMENT_SHARE = 0.015
"""The traffic in the opposite direction that a message causes."""

LIMITS = Limits()


def _now_s() -> float:
    return asyncio.get_running_loop().time()


@dataclass(eq=False)
class _Flow:
    """A large message on its way."""

    sender: LimitedTransport
    receiver: LimitedTransport
    remaining_bytes: float
    arrived: asyncio.Future[None]
    bytes_per_s: float = 0.0
    updated_s: float = 0.0
    timer: asyncio.TimerHandle | None = None


@dataclass(kw_only=True)
class LimitedNetwork:
    """The links of all nodes.

    Attributes:
        bytes_per_s: The default speed of a node's link, in each direction.
        find_real_bytes: Returns the size of the blob for which one with this hash and size stands.
        manifest_bytes: What a message with a manifest is larger than it looks, because the real model has more chunks.
        pair_bytes: The traffic between each two nodes, in both directions.
    """

    bytes_per_s: float
    rng: random.Random
    find_real_bytes: Callable[[bytes, int], float] = lambda digest, num_bytes: num_bytes
    manifest_bytes: int = 0
    transports: dict[bytes, LimitedTransport] = field(default_factory=dict)
    pair_bytes: Any = field(default_factory=Counter)

    async def carry(
        self, sender: LimitedTransport, receiver: LimitedTransport, num_bytes: int, kind: str, connection: _Connection
    ) -> None:
        """Send a message. A large one takes time, and if it is interrupted, the bytes sent so far count as traffic."""
        sent_bytes = num_bytes * (1 + PACKET_OVERHEAD) + MESSAGE_OVERHEAD_BYTES
        try:
            if num_bytes > SMALL_MESSAGE_BYTES:
                flow = _Flow(sender, receiver, sent_bytes, asyncio.get_running_loop().create_future())
                connection.flows[flow] = None
                try:
                    await self._transfer(flow)
                finally:
                    del connection.flows[flow]
                    sent_bytes -= flow.remaining_bytes
        finally:
            pair = frozenset((sender.address.id, receiver.address.id))
            self.pair_bytes[pair] += sent_bytes * (1 + ACKNOWLEDGMENT_SHARE)
            sender.sent_bytes[kind] += sent_bytes
            receiver.received_bytes[kind] += sent_bytes
            receiver.sent_bytes[kind] += sent_bytes * ACKNOWLEDGMENT_SHARE
            sender.received_bytes[kind] += sent_bytes * ACKNOWLEDGMENT_SHARE

    async def _transfer(self, flow: _Flow) -> None:
        flow.sender.uploads[flow] = None
        flow.receiver.downloads[flow] = None
        self._share_links(flow)
        try:
            await flow.arrived
        finally:
            del flow.sender.uploads[flow]
            del flow.receiver.downloads[flow]
            _set_rate(flow, 0.0)
            self._share_links(flow)

    def _share_links(self, changed: _Flow) -> None:
        """Give each flow an equal share of its more crowded link. What it leaves of the other link stays unused."""
        for flow in (*changed.sender.uploads, *changed.receiver.downloads):
            upload_share = flow.sender.upload_bytes_per_s / len(flow.sender.uploads)
            download_share = flow.receiver.download_bytes_per_s / len(flow.receiver.downloads)
            bytes_per_s = min(upload_share, download_share)
            if bytes_per_s != flow.bytes_per_s:
                _set_rate(flow, bytes_per_s)


def _set_rate(flow: _Flow, bytes_per_s: float) -> None:
    now_s = _now_s()
    flow.remaining_bytes = max(0.0, flow.remaining_bytes - flow.bytes_per_s * (now_s - flow.updated_s))
    flow.bytes_per_s = bytes_per_s
    flow.updated_s = now_s
    if flow.timer is not None:
        flow.timer.cancel()
    if bytes_per_s:
        flow.timer = asyncio.get_running_loop().call_later(flow.remaining_bytes / bytes_per_s, _arrive, flow)


def _arrive(flow: _Flow) -> None:
    if not flow.arrived.done():
        flow.arrived.set_result(None)


class _Connection:
    """One end of a connection, with as much of the real `Connection` as `ConnectionPool` uses."""

    has_peer_departed = False

    def __init__(self, pool: ConnectionPool, peer_id: bytes, flows: dict[_Flow, None]) -> None:
        self.pool = pool
        self.peer_id = peer_id
        self.flows = flows  # Both ends share them.
        self.other_end = self
        self.is_open = True
        self.num_requests = 0
        self.opened_s = _now_s()
        self.last_used_s = self.opened_s

    def idle_s(self) -> float:
        if self.num_requests or self.other_end.num_requests:
            return 0.0
        return _now_s() - max(self.last_used_s, self.other_end.last_used_s)

    def check_open(self) -> None:
        if not self.is_open:
            raise ConnectionResetError

    def wire_bytes(self) -> tuple[int, int]:
        return 0, 0

    def close(self, reason: bytes) -> None:
        self.is_open = False
        for flow in self.flows:
            if not flow.arrived.done():
                flow.arrived.set_exception(ConnectionResetError())
        other_end: Any = self.other_end
        other_end.pool.remove(other_end, reason)


class LimitedTransport:
    """One node's connection to a `LimitedNetwork`.

    Attributes:
        sent_bytes: The traffic so far by its kind, which is "blob", "dataset", "gossip" or "other".
        received_bytes: The same in the other direction.
    """

    def __init__(self, network: LimitedNetwork, peer_id: bytes) -> None:
        self._network = network
        self.address = PeerAddress(id=peer_id, relay_url="https://relay.example")
        self.is_member: MemberCheck = assume_stranger
        self.is_established: MemberCheck = assume_stranger
        unused: Any = SimpleNamespace(record_connection=lambda peer_id: None)
        self._pool: Any = ConnectionPool(LIMITS, unused, uplink=unused, dialer=unused)
        self.upload_bytes_per_s = network.bytes_per_s
        self.download_bytes_per_s = network.bytes_per_s
        self.uploads: dict[_Flow, None] = {}
        self.downloads: dict[_Flow, None] = {}
        self.sent_bytes: Any = Counter()
        self.received_bytes: Any = Counter()

    async def start(self, handler: Handler) -> None:
        if self.address.id not in self._network.transports:
            await self.open()
        self._dispatcher.handler = handler

    async def open(self) -> None:
        self._dispatcher = Dispatcher(None, LIMITS, lambda peer_id: self.is_member(peer_id))
        self._network.transports[self.address.id] = self
        self._close_idle()

    def _close_idle(self) -> None:
        for connection in self._pool.all():
            if connection.idle_s() >= LIMITS.idle_timeout_s:
                self._pool.remove(connection, b"idle")
        self._idle_timer = asyncio.get_running_loop().call_later(LIMITS.idle_timeout_s, self._close_idle)

    async def request(self, peer: PeerAddress, message: bytes, *, timeout_s: float, max_reply_bytes: int) -> bytes:
        server = self._network.transports.get(peer.id)
        if server is None:
            await asyncio.sleep(timeout_s)
            raise PeerUnreachable(f"peer {peer} is offline")
        try:
            async with asyncio.timeout(timeout_s):
                # Like the real transport, try once more if an existing connection is closed during the request.
                if self._pool.newest(peer.id) is not None:
                    with contextlib.suppress(ConnectionResetError):
                        return await self._exchange(server, message)
                return await self._exchange(server, message)
        except TimeoutError:
            raise PeerUnreachable(f"peer {peer} did not reply within {timeout_s:g} s") from None
        except ConnectionResetError:
            raise PeerUnreachable(f"peer {peer} closed the connection") from None

    def _connect(self, server: LimitedTransport, kind: str) -> _Connection:
        flows: dict[_Flow, None] = {}
        near = _Connection(self._pool, server.address.id, flows)
        far = _Connection(server._pool, self.address.id, flows)
        near.other_end = far
        far.other_end = near
        self._pool.add(near)
        server._pool.add(far)
        for transport in (self, server):
            transport._pool.evict_excess(transport.is_member, transport.is_established)
            transport.sent_bytes[kind] += HANDSHAKE_BYTES
            transport.received_bytes[kind] += HANDSHAKE_BYTES
        return near

    async def _exchange(self, server: LimitedTransport, message: bytes) -> bytes:
        """Return the reply. Raise `ConnectionResetError` if the connection is closed first."""
        network = self._network
        own_id = self.address.id
        kind = _classify(message)
        delay_s = network.rng.uniform(*ROUND_TRIP_S)
        connection = self._pool.newest(server.address.id)
        if connection is None:
            connection = self._connect(server, kind)
            delay_s *= 2
        connection.num_requests += 1
        try:
            await asyncio.sleep(delay_s)  # One timer for both directions halves the time that a simulation takes.
            connection.check_open()
            await network.carry(self, server, self._weigh(message), kind, connection)
            if server._dispatcher.handler is None:
                raise PeerRefused(f"peer {server.address} is still starting", "starting")
            # A reply holds no permit and no memory while it travels, because QUIC buffers a whole part at once.
            async with server._dispatcher.handler_permits.hold(own_id):
                reply = await server._dispatcher.handler(own_id, message)
            connection.check_open()
            num_bytes = self._weigh_part(message, reply) if kind == "blob" else self._weigh(reply)
            is_tracked = num_bytes > SMALL_MESSAGE_BYTES
            with server._dispatcher.track_large_reply(own_id) if is_tracked else contextlib.nullcontext():
                await network.carry(server, self, num_bytes, kind, connection)
            return reply
        finally:
            connection.num_requests -= 1
            connection.last_used_s = _now_s()

    def _weigh(self, message: bytes) -> int:
        """Return the size of the real message that this one stands for."""
        has_manifest = message.startswith(b"\xa4sync", 6) and b"\xa8manifest" in message
        return len(message) + has_manifest * self._network.manifest_bytes

    def _weigh_part(self, request: bytes, reply: bytes) -> int:
        """Return the size of the real reply to a request for a blob."""
        if not reply.startswith(b"\xa4blob", 6):
            return len(reply)
        asked = decode_message(request)
        part = decode_message(reply)
        assert isinstance(asked, GetBlob) and isinstance(part, BlobPart)
        share = len(part.data) / max(1, part.total_bytes)
        real_bytes = share * self._network.find_real_bytes(asked.hash, part.total_bytes)
        return len(reply) - len(part.data) + round(real_bytes)

    def is_sending(self, peer_id: bytes) -> bool:
        return self._dispatcher.is_sending(peer_id)

    def statistics(self) -> TransportStatistics:
        return TransportStatistics(num_connections=len(self._pool))

    async def close(self) -> None:
        self._idle_timer.cancel()
        self._network.transports.pop(self.address.id, None)
        self._pool.close()


def _classify(request: bytes) -> str:
    """Return the kind of traffic of a request. Reading only its tag is much faster than decoding it."""
    if request.startswith(b"\xa8get_blob", 6):
        return "blob"
    return "gossip" if request.startswith((b"\xa4sync", b"\xa5hello"), 6) else "other"
