"""One QUIC connection to a peer, made with the iroh library. It carries requests in both directions.

Each request uses its own bidirectional stream, with one *frame* (a kind, a length and a body) in each direction. A side
that gives up on a request must reset the QUIC stream. If that side merely discarded the stream object, the other side
would think that the stream had ended normally.

`P2PTransport` calls `request` to send, and runs `serve` to receive. In both directions, a request waits for one of a
fixed number of *permits*. All connections share the `Dispatcher`, which holds the permits for incoming requests and
calls the node's handler, and the `Uplink`, which writes frames at the permitted upload rate.

iroh grants every peer 200 streams with a buffer of 1.25 MB each during the handshake, and cannot take them back. A
connection therefore leaves nothing from a non-member unread: it reads the data at once, or discards it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple

from spikemesh.swarm.transport.base import (
    HEADER,
    SMALL_MESSAGE_BYTES,
    FrameKind,
    Limits,
    PeerAddress,
    Route,
    check_reply,
)
from spikemesh.swarm.transport.binding import IROH_ERRORS
from spikemesh.swarm.transport.inflight import retrieve_exception
from spikemesh.swarm.transport.serving import Dispatcher
from spikemesh.swarm.transport.uplink import MAX_IO_BYTES, Uplink

STREAM_BYTES = 32 << 10
"""The memory that is counted for each open request of a non-member, in addition to its data."""

RECEIVE_WINDOW_BYTES = 16 << 20
"""The number of unread bytes per connection that iroh is asked to buffer.

Each stream can buffer 1.25 MB, and this limit leaves room for all streams at once (eight by default). With a smaller
limit, requests that are waiting for a permit could fill the connection's buffer and stall the request being read.
"""

STREAM_ABORTED = 1
"""The QUIC error code with which a stream is aborted."""

GOODBYE = b"shutting down"
"""The reason with which a node closes its connections when it stops."""


class WireBytes(NamedTuple):
    """Counts of UDP payload bytes."""

    sent: int
    received: int


async def read_header(stream: Any) -> tuple[int, int]:
    """Read a frame header and return its kind and body length, both still unvalidated."""
    kind, num_bytes = HEADER.unpack(await stream.read_exact(HEADER.size))
    return kind, num_bytes


async def read_body(stream: Any, num_bytes: int) -> bytes:
    """Read exactly `num_bytes`, which the caller must have validated. Memory grows only as the bytes arrive."""
    pieces = []
    while num_bytes:
        pieces.append(await stream.read_exact(min(num_bytes, MAX_IO_BYTES)))
        num_bytes -= len(pieces[-1])
    return pieces[0] if len(pieces) == 1 else b"".join(pieces)


class Connection:
    """An iroh connection together with its outgoing and incoming requests."""

    def __init__(self, quic: Any, limits: Limits, uplink: Uplink) -> None:
        self._quic = quic
        self.peer_id: bytes = quic.remote_id().to_bytes()
        self._limits = limits
        self._uplink = uplink
        self._handler_tasks: set[asyncio.Task[None]] = set()
        self._reset_tasks: set[asyncio.Task[None]] = set()
        self._request_permits = asyncio.Semaphore(limits.max_requests_per_peer)
        self._num_outgoing = 0
        self.opened_s = asyncio.get_running_loop().time()
        self.last_used_s = self.opened_s
        self.last_incoming_s = self.opened_s
        self.last_chosen_s = 0.0  # When the connection pool last picked this connection for a request.
        quic.set_max_concurrent_bi_streams(limits.max_requests_per_peer)
        quic.set_max_concurrent_uni_streams(0)
        quic.set_receive_window(RECEIVE_WINDOW_BYTES)

    @property
    def is_open(self) -> bool:
        return self._quic.close_reason() is None

    @property
    def has_peer_departed(self) -> bool:
        """Whether the peer has closed this connection because it is shutting down."""
        return GOODBYE.decode() in (self._quic.close_reason() or "")

    def wire_bytes(self) -> WireBytes:
        """Return the UDP payload bytes sent and received. This also works after the connection is closed."""
        stats = self._quic.stats()
        return WireBytes(sent=stats.udp_tx_bytes, received=stats.udp_rx_bytes)

    def num_datagrams_received(self) -> int:
        """Return the number of UDP datagrams received on this connection.

        The count shows whether the peer is alive. The peer's QUIC stack acknowledges whatever this node sends within
        one round trip, even while the peer's Python code is busy.
        """
        return int(self._quic.stats().udp_rx_datagrams)

    def ping(self) -> None:
        """Send an empty datagram (30 bytes on the wire), which the peer's QUIC stack acknowledges automatically."""
        with suppress(*IROH_ERRORS):  # If the connection is closed, the pending request will report that error.
            self._quic.send_datagram(b"")

    def find_route(self) -> Route | None:
        """Return how the connection's data travels now, or None while iroh has not selected a path."""
        for path in self._quic.paths():
            if path.is_selected:
                return "relayed" if path.is_relay else "direct"
        return None

    def round_trip_s(self) -> float:
        return (self._quic.rtt() or 0) / 1000

    def idle_s(self) -> float:
        """Return the seconds since the last request in either direction, or 0 while a request is in progress."""
        if self._num_outgoing or self._handler_tasks:
            return 0.0
        return asyncio.get_running_loop().time() - self.last_used_s

    def close(self, reason: bytes) -> None:
        """Close without waiting for the peer. Pending requests fail on both sides."""
        for task in self._handler_tasks:
            task.cancel()
        self._quic.close(0, reason)

    async def request(
        self, peer: PeerAddress, message: bytes, max_reply_bytes: int, sent: asyncio.Future[int] | None = None
    ) -> bytes:
        """Send a request and return the reply. Errors from iroh propagate, so that the caller can retry.

        If the future `sent` is given, it is resolved when sending begins, after any wait for a permit or for the rate
        limiter. The future's result is `num_datagrams_received()` at that moment. If that count then stops growing, the
        caller knows that the peer is silent.

        Raises:
            PeerUnreachable: If the peer responds with anything but a valid reply.
        """

        def on_send() -> None:
            if sent is not None and not sent.done():
                sent.set_result(self.num_datagrams_received())

        self._num_outgoing += 1
        try:
            async with self._request_permits:
                stream = await self._quic.open_bi()
                return await self._exchange(stream, peer, message, max_reply_bytes, on_send)
        finally:
            self._num_outgoing -= 1
            self.last_used_s = asyncio.get_running_loop().time()

    async def _exchange(
        self, stream: Any, peer: PeerAddress, message: bytes, max_reply_bytes: int, on_send: Callable[[], None]
    ) -> bytes:
        """Write the request while reading the reply, so that an early rejection is seen before the upload ends."""
        write = self._uplink.write_frame(stream.send(), self.peer_id, FrameKind.REQUEST, message, on_send)
        write_task = asyncio.ensure_future(write)
        write_task.add_done_callback(retrieve_exception)
        done = False
        try:
            recv_stream = stream.recv()
            kind, num_bytes = await read_header(recv_stream)
            check_reply(peer, kind, num_bytes, max_reply_bytes)
            reply = await read_body(recv_stream, num_bytes)
            await write_task
            done = True
            return reply
        finally:
            write_task.cancel()
            if not done:
                self._abort(stream, write_task)

    def _abort(self, stream: Any, write_task: asyncio.Future[None] | None = None) -> None:
        """Reset both directions of a stream in a background task, because a canceled caller cannot wait for a reset."""
        task = asyncio.ensure_future(_reset(stream, write_task))
        self._reset_tasks.add(task)
        task.add_done_callback(self._reset_tasks.discard)

    async def serve(self, dispatcher: Dispatcher) -> None:
        """Serve the peer's requests until the connection ends."""
        guards = [asyncio.ensure_future(self._refuse_one_way_streams()), asyncio.ensure_future(self._discard_pings())]
        try:
            while True:
                stream = await self._quic.accept_bi()
                self.last_incoming_s = asyncio.get_running_loop().time()
                task = asyncio.ensure_future(self._serve_stream(stream, dispatcher))
                self._handler_tasks.add(task)
                task.add_done_callback(self._handler_tasks.discard)
        except IROH_ERRORS:
            pass
        finally:
            for task in [*guards, *self._handler_tasks]:
                task.cancel()
            await asyncio.gather(*guards, *self._handler_tasks, *self._reset_tasks, return_exceptions=True)

    async def _refuse_one_way_streams(self) -> None:
        """Close the connection if the peer opens a one-way stream, whose data would stay in iroh's buffer."""
        with suppress(*IROH_ERRORS):
            await self._quic.accept_uni()
            self.close(b"unexpected stream")

    async def _discard_pings(self) -> None:
        with suppress(*IROH_ERRORS):
            while await self._quic.read_datagram() == b"":
                pass
            self.close(b"unexpected datagram")

    async def _serve_stream(self, stream: Any, dispatcher: Dispatcher) -> None:
        """Read one request from `stream` and reply to it. Abort the stream if the request is malformed or stalls."""
        task = asyncio.current_task()
        assert task is not None
        charge = partial(dispatcher.non_member_memory.charge, self.peer_id, task)
        is_member = dispatcher.is_member(self.peer_id)
        done = False
        try:
            if not is_member:
                charge(STREAM_BYTES)
            async with asyncio.timeout(self._limits.receive_timeout_s):
                kind, num_bytes = await read_header(stream.recv())
            if kind != FrameKind.REQUEST:
                return
            if num_bytes > self._limits.max_request_bytes:
                # Tell the peer the largest request size that this node accepts, and stop its upload.
                await stream.send().write_all(HEADER.pack(FrameKind.TOO_LARGE, self._limits.max_request_bytes))
                await stream.send().finish()
                await stream.recv().stop(STREAM_ABORTED)
                done = True
            elif is_member:
                done = await self._serve_member(stream, num_bytes, dispatcher)
            else:
                done = await self._serve_non_member(stream, num_bytes, dispatcher, charge)
        except (TimeoutError, *IROH_ERRORS):
            return
        finally:
            self.last_used_s = asyncio.get_running_loop().time()
            dispatcher.non_member_memory.release(self.peer_id, task)
            if not done:
                self._abort(stream)

    async def _serve_member(self, stream: Any, num_bytes: int, dispatcher: Dispatcher) -> bool:
        """Return whether a reply was sent. A large request stays unread until it has a permit, which bounds memory."""
        is_small = num_bytes <= SMALL_MESSAGE_BYTES
        with ExitStack() as tracking:
            async with nullcontext() if is_small else dispatcher.receive_permits.hold(self.peer_id):
                async with asyncio.timeout(self._limits.receive_timeout_s):
                    request = await read_body(stream.recv(), num_bytes)
                async with dispatcher.handler_permits.hold(self.peer_id):
                    reply = await self._handle(stream, request, dispatcher)
                    if reply is None:
                        return False
                    kind, body = reply
                    reply_bytes = len(body)
                    if reply_bytes > SMALL_MESSAGE_BYTES:
                        tracking.enter_context(dispatcher.track_large_reply(self.peer_id))
                    await self._send_reply(stream, kind, body)
            del request, reply, body  # Without the permits, nothing bounds their memory.
            if reply_bytes > SMALL_MESSAGE_BYTES:
                await self._wait_until_read(stream, reply_bytes)
        return True

    async def _serve_non_member(
        self, stream: Any, num_bytes: int, dispatcher: Dispatcher, charge: Callable[[int], None]
    ) -> bool:
        """Return whether a reply was sent. The request is read at once, and a shared budget bounds memory instead.

        `charge(n)` counts `n` bytes against that budget. If it is exceeded, a request is canceled, possibly this one.
        """
        charge(num_bytes)
        async with asyncio.timeout(self._limits.receive_timeout_s):
            request = await read_body(stream.recv(), num_bytes)
            await stream.recv().read_to_end(0)  # Further bytes would stay in iroh's buffer, so they are an error.
        async with dispatcher.handler_permits.hold(self.peer_id):
            reply = await self._handle(stream, request, dispatcher)
        if reply is None:
            return False
        kind, body = reply
        charge(len(body))
        if len(body) <= SMALL_MESSAGE_BYTES:
            await self._send_reply(stream, kind, body)
            return True
        with dispatcher.track_large_reply(self.peer_id):
            await self._send_reply(stream, kind, body)
            charge(-len(body))
            await self._wait_until_read(stream, len(body))
        return True

    async def _wait_until_read(self, stream: Any, num_bytes: int) -> None:
        """iroh has only buffered a reply so far. It occupies the link until the peer has acknowledged all of it."""
        async with asyncio.timeout(self._limits.compute_reply_timeout_s(num_bytes)):
            await stream.send().stopped()

    async def _handle(self, stream: Any, request: bytes, dispatcher: Dispatcher) -> tuple[FrameKind, bytes] | None:
        """Run the handler and return its reply. If the peer aborts first, cancel the handler and return None."""
        handler_task = asyncio.ensure_future(dispatcher.dispatch(self.peer_id, request))
        peer_aborted = asyncio.ensure_future(stream.send().stopped())
        peer_aborted.add_done_callback(retrieve_exception)
        try:
            await asyncio.wait({handler_task, peer_aborted}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            peer_aborted.cancel()
            if not handler_task.done():
                handler_task.cancel()
            await asyncio.wait({handler_task, peer_aborted})
        return None if handler_task.cancelled() else handler_task.result()

    async def _send_reply(self, stream: Any, kind: FrameKind, body: bytes) -> None:
        """Send a reply. The peer's time to read it starts with the first piece, after any wait for the uplink."""
        timeout_s = self._limits.compute_reply_timeout_s(len(body))
        async with asyncio.timeout(None) as deadline:

            def start_deadline() -> None:
                if deadline.when() is None:
                    deadline.reschedule(asyncio.get_running_loop().time() + timeout_s)

            await self._uplink.write_frame(stream.send(), self.peer_id, kind, body, start_deadline)


async def _reset(stream: Any, write_task: asyncio.Future[None] | None) -> None:
    """Abort both directions of `stream`, once the canceled `write_task` has finished."""
    if write_task is not None:
        await asyncio.wait({write_task})
    for abort in (stream.send().reset, stream.recv().stop):
        try:
            await abort(STREAM_ABORTED)
        except IROH_ERRORS:
            continue


async def accept_connection(incoming: Any, limits: Limits, uplink: Uplink, timeout_s: float) -> Connection:
    """Complete the handshake of an incoming connection. This may raise `TimeoutError` or one of `IROH_ERRORS`."""
    async with asyncio.timeout(timeout_s):
        handshake = await incoming.accept()
        quic = await handshake.connect()
        return Connection(quic, limits, uplink)
