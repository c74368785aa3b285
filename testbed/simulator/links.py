"""A simulated network with delay, loss, duplication, reordering, partitions and one-way links."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from spikemesh.errors import PeerUnreachable
from spikemesh.swarm.transport import Handler, PeerAddress, TransportStatistics

log = logging.getLogger(__name__)

RETRANSMIT_S = 1.5
"""The time before an unanswered request is first sent again. Each later wait is twice as long as the previous one."""


@dataclass(frozen=True, kw_only=True)
class NetworkConditions:
    """Random faults that apply to each message independently.

    A request and its reply can each be lost. With `loss=0.3`, only 0.7 * 0.7 = 49% of the attempts get a reply.

    Attributes:
        delay_s: The range of the uniformly distributed delay. Different delays reorder messages.
        loss: Probability that a message is dropped.
        duplication: Probability that a message is sent twice.
    """

    delay_s: tuple[float, float] = (0.01, 0.2)
    loss: float = 0.0
    duplication: float = 0.0


@dataclass
class Links:
    """The current faults of the network, which decide whether each message is dropped and how long it takes.

    A simulation changes these fields to inject faults.
    """

    conditions: NetworkConditions
    partitions: dict[bytes, int] = field(default_factory=dict)
    """The side of the partition that each peer is on, by peer id. A peer that is not listed can reach all sides."""
    muted: set[bytes] = field(default_factory=set)
    """Peers whose outgoing messages are dropped. These peers still receive messages."""
    extra_delay_s: dict[bytes, float] = field(default_factory=dict)
    """Maps a peer's id to an additional delay for the messages that the peer sends."""
    num_lost: int = 0

    def sample_delay_s(self, sender: bytes, receiver: bytes, rng: random.Random) -> float | None:
        """Return the delay of one message, or None if it is dropped."""
        lost = rng.random() < self.conditions.loss
        delay_s = rng.uniform(*self.conditions.delay_s) + self.extra_delay_s.get(sender, 0.0)
        if lost or sender in self.muted or self._is_partitioned(sender, receiver):
            self.num_lost += 1
            return None
        return delay_s

    def _is_partitioned(self, sender: bytes, receiver: bytes) -> bool:
        sides = self.partitions.get(sender), self.partitions.get(receiver)
        return None not in sides and sides[0] != sides[1]

    def partition(self, *sides: Iterable[bytes]) -> None:
        """Drop all messages between different `sides` from now on."""
        self.partitions = {peer: side_index for side_index, side in enumerate(sides) for peer in side}

    def heal(self) -> None:
        """Remove all partitions, mutes and extra delays. The random faults in `conditions` remain."""
        self.partitions = {}
        self.muted = set()
        self.extra_delay_s = {}


Observer = Callable[[bytes, bytes, bytes, bool], None]
"""`observer(client, server, data, is_reply)` is called when a client sends a request or accepts a reply.

`client` is the id of the peer that makes the request, and `server` is the id of the peer that answers it.
"""


class Network:
    """Delivers messages between the nodes' transports.

    A simulation can send millions of messages. Each message is therefore delivered by an event loop timer, which is
    cheaper than an asyncio task.
    """

    def __init__(self, *, links: Links, rng: random.Random, observer: Observer) -> None:
        self.links = links
        self.observer = observer
        self._rng = rng
        self.transports: dict[bytes, SimulatedTransport] = {}

    def deliver(self, sender: bytes, receiver: bytes, arrive: Callable[[], None]) -> None:
        """Send a message, possibly twice. For each copy that is not dropped, call `arrive` after a random delay."""
        for _ in range(1 + (self._rng.random() < self.links.conditions.duplication)):
            delay_s = self.links.sample_delay_s(sender, receiver, self._rng)
            if delay_s is not None:
                asyncio.get_running_loop().call_later(delay_s, arrive)


class SimulatedTransport:
    """One node's connection to a `Network`. After `close`, a new transport may reuse the node's id."""

    def __init__(self, network: Network, *, id: bytes) -> None:
        self._network = network
        self.address = PeerAddress(id=id)
        self._handler: Handler | None = None
        self._pending: dict[asyncio.Future[bytes], None] = {}
        self._handlers: dict[asyncio.Task[bytes], None] = {}
        self._sent_bytes = self._received_bytes = 0

    async def start(self, handler: Handler) -> None:
        if self.address.id in self._network.transports:
            raise ValueError(f"peer {self.address} is already in this network")
        self._handler = handler
        self._network.transports[self.address.id] = self

    async def request(self, peer: PeerAddress, message: bytes, *, timeout_s: float, max_reply_bytes: int) -> bytes:
        if self._handler is None:
            raise PeerUnreachable(f"cannot contact peer {peer}: this node's transport is not open")
        loop = asyncio.get_running_loop()
        reply: asyncio.Future[bytes] = loop.create_future()
        self._pending[reply] = None
        timeout = loop.call_later(timeout_s, _fail, reply, f"peer {peer} did not respond within {timeout_s:g} s")
        self._send(peer.id, message, reply)

        def retransmit(wait_s: float) -> None:
            self._send(peer.id, message, reply)
            retransmit_timer[0] = loop.call_later(2 * wait_s, retransmit, 2 * wait_s)

        retransmit_timer = [loop.call_later(RETRANSMIT_S, retransmit, RETRANSMIT_S)]
        try:
            data = await reply
        finally:
            timeout.cancel()
            retransmit_timer[0].cancel()
            del self._pending[reply]
        if len(data) > max_reply_bytes:
            raise PeerUnreachable(
                f"the reply from peer {peer} has {len(data)} bytes, but the limit is {max_reply_bytes}"
            )
        self._network.observer(self.address.id, peer.id, data, True)
        self._received_bytes += len(data)
        return data

    def _send(self, peer: bytes, message: bytes, reply: asyncio.Future[bytes]) -> None:
        self._network.observer(self.address.id, peer, message, False)
        self._sent_bytes += len(message)

        def arrive() -> None:
            receiver = self._network.transports.get(peer)
            if receiver is None:
                _fail(reply, f"peer {peer.hex()[:10]} is offline")
            else:
                receiver._answer(self.address.id, message, reply)

        self._network.deliver(self.address.id, peer, arrive)

    def _answer(self, sender: bytes, message: bytes, reply: asyncio.Future[bytes]) -> None:
        assert self._handler is not None
        self._received_bytes += len(message)
        task = asyncio.ensure_future(self._handler(sender, message))
        self._handlers[task] = None

        def send_reply(_: object) -> None:
            self._handlers.pop(task, None)
            if task.cancelled():
                return
            if (error := task.exception()) is not None:
                log.error("the handler failed on a request from peer %s", sender.hex()[:10], exc_info=error)
                return
            self._sent_bytes += len(task.result())
            self._network.deliver(
                self.address.id, sender, lambda: None if reply.done() else reply.set_result(task.result())
            )

        task.add_done_callback(send_reply)

    def is_sending(self, peer_id: bytes) -> bool:
        return False  # This network has no bandwidth limit.

    def statistics(self) -> TransportStatistics:
        """Return the traffic counters. They count message bytes, including retransmissions."""
        return TransportStatistics(
            num_requests_open=len(self._handlers),
            wire_sent_bytes=self._sent_bytes,
            wire_received_bytes=self._received_bytes,
        )

    async def close(self) -> None:
        """Fail all pending requests with `PeerUnreachable`, and cancel the running handlers."""
        self._handler = None
        self._network.transports.pop(self.address.id, None)
        for reply in self._pending:
            _fail(reply, "this node's transport was closed")
        handlers = [*self._handlers]
        for task in handlers:
            task.cancel()
        await asyncio.gather(*handlers, return_exceptions=True)


def _fail(reply: asyncio.Future[bytes], text: str) -> None:
    if not reply.done():
        reply.set_exception(PeerUnreachable(text))
