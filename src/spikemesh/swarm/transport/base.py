"""The `Transport` protocol, its limits and statistics, and the frame format.

A node talks to its peers only through this protocol, which `P2PTransport` implements over QUIC, and the tests in
memory. A transport sends one request and receives one reply. Nodes are identified by their Ed25519 public key, and
messages are opaque bytes. Any failure to get a reply, whether local, remote or in the network, raises
`PeerUnreachable`.

Each message travels as one *frame*, a header followed by the message's bytes.

A request may be delivered more than once, because the sender retries if the connection stops responding. The function
that handles requests must therefore be idempotent, as CRDT operations are.
"""

from __future__ import annotations

import struct
from collections.abc import Awaitable, Callable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Literal, Protocol

from spikemesh.errors import PeerRefused, PeerUnreachable

ID_BYTES = 32

SMALL_MESSAGE_BYTES = 64 << 10
"""Messages up to this size count as small. They never wait in line behind large messages to be sent or read."""

FLOOR_BYTES_PER_S = 16 << 10
"""The transfers from a peer continue while their total rate exceeds this.

It is a quarter of the slowest supported link, because the peer may be sending to other nodes too.
"""


Route = Literal["direct", "relayed"]
"""Whether the data of a connection goes straight to the peer, or through a relay."""

Handler = Callable[[bytes, bytes], Awaitable[bytes]]
"""`await handler(peer_id, request)` returns the reply. Its exceptions are logged locally and not sent to the peer."""


MemberCheck = Callable[[bytes], bool]
"""Return whether a peer ID belongs to a member. It is asked for each request, so a ban takes effect at once.

A share of a node's connections, memory and upload is reserved for members.
"""


def assume_member(_peer_id: bytes) -> bool:
    """Treat all peers alike, as members. This is the default `MemberCheck`."""
    return True


def assume_stranger(_peer_id: bytes) -> bool:
    """Treat no peer as an established guest, which is right for a private run."""
    return False


def list_evictable(peer_ids: Sequence[bytes], is_member: MemberCheck, is_established: MemberCheck) -> list[bytes]:
    """Return those of `peer_ids` that may lose their place in a full table, such as that of the open connections.

    Members are safe while the other peers hold more than a third of the places, so that a flood of new keys cannot push
    them out. Below that third, anyone may lose a place, so that members cannot lock out new peers. Among the
    non-members, the same rule protects the established guests.
    """
    candidates = list(peer_ids)
    for is_protected in (is_member, is_established):
        others = [peer_id for peer_id in candidates if not is_protected(peer_id)]
        if 3 * len(others) <= len(candidates):
            break
        candidates = others
    return candidates


@dataclass(frozen=True, kw_only=True)
class PeerAddress:
    """A peer's identity and last known network addresses.

    Attributes:
        id: The 32-byte Ed25519 public key.
        addresses: Direct addresses as `ip:port` strings.
        relay_url: The relay at which the peer can be reached, if it has one.
    """

    id: bytes
    addresses: tuple[str, ...] = ()
    relay_url: str | None = None

    def __post_init__(self) -> None:
        if len(self.id) != ID_BYTES:
            raise ValueError(f"a peer ID must be a {ID_BYTES}-byte Ed25519 public key, got {len(self.id)} bytes")

    @property
    def has_route(self) -> bool:
        """Whether more is known than the key, with which the peer can only be looked for at all of the relays."""
        return bool(self.addresses or self.relay_url)

    def __str__(self) -> str:
        key = self.id.hex()[:10]
        return f"{key} at {', '.join(self.addresses) or self.relay_url}" if self.has_route else key


@dataclass(frozen=True, kw_only=True)
class Limits:
    """Upper bounds on the connections, concurrent requests and time that peers can take up on this node.

    The large requests (over 64 KiB) of members use at most `max_requests * max_request_bytes` of memory in total. Their
    small requests and the replies take additional memory.
    """

    max_request_bytes: int = 16 << 20
    max_requests: int = 32
    max_requests_per_peer: int = 8
    max_connections: int = 128
    max_guest_connections: int = 256
    """Further connections, for established guests. An aggregator's would otherwise reconnect for most check-ins."""
    max_connections_per_peer: int = 4
    max_non_member_bytes: int = 64 << 20
    """Total size of the requests from non-members, and of the replies to them, that are in progress."""
    receive_timeout_s: float = 30.0
    """Time that a peer has to finish sending a request."""
    handler_timeout_s: float = 60.0
    """Time that the handler has to produce a reply."""
    idle_timeout_s: float = 60.0
    """Time without a request in either direction after which a connection is closed."""

    def compute_reply_timeout_s(self, num_bytes: int) -> float:
        """Return the time that a peer has to read a reply, which shares a slow link with its other replies."""
        return self.receive_timeout_s + self.max_requests_per_peer * num_bytes / FLOOR_BYTES_PER_S


@dataclass(frozen=True, kw_only=True)
class TransportStatistics:
    """Counters of a transport. All are cumulative except `num_connections` and `num_requests_open`.

    The `wire_*_bytes` fields include protocol overhead. For `P2PTransport` they count the UDP payload of all
    connections, including handshakes, acknowledgments and retransmissions.
    """

    num_connections: int = 0
    num_connections_opened: int = 0
    num_requests_open: int = 0
    wire_sent_bytes: int = 0
    wire_received_bytes: int = 0
    routes: Mapping[bytes, Route] = field(default_factory=dict)
    """The route to each peer that is connected now."""
    departed: Set[bytes] = frozenset()
    """The peers that have closed their transport, and have not connected since. Dialing them would only time out."""


class Transport(Protocol):
    """Sends requests to peers and serves theirs. Use it from a single event loop between `open` and `close`."""

    @property
    def address(self) -> PeerAddress:
        """The address at which peers can reach this node. It is available after `open`."""

    async def open(self) -> None:
        """Get ready to send requests. Until `start`, peers that send one are told that this node is starting.

        Raises:
            TransportError: If no socket can be opened.
        """

    async def start(self, handler: Handler) -> None:
        """Pass each incoming request to `handler` from now on. This opens the transport, unless it is open.

        Raises:
            TransportError: If no socket can be opened.
        """

    async def request(self, peer: PeerAddress, message: bytes, *, timeout_s: float, max_reply_bytes: int) -> bytes:
        """Send `message` to `peer` and return its reply.

        Raises:
            PeerUnreachable: If no valid reply of at most `max_reply_bytes` arrives within `timeout_s`.
        """

    def is_sending(self, peer_id: bytes) -> bool:
        """Return whether a reply of more than `SMALL_MESSAGE_BYTES` is still on its way to this peer."""

    def statistics(self) -> TransportStatistics:
        """Return a snapshot of the counters."""

    async def close(self) -> None:
        """Cancel running handlers and fail pending requests with `PeerUnreachable`. Closing twice is harmless."""


class FrameKind(IntEnum):
    """The first byte of a frame.

    The last three are error replies without a body. `FAILED` means that the handler failed. `TOO_LARGE` rejects an
    oversized request, and its length field holds the largest request size that the replying node accepts. `STARTING`
    means that the node takes no requests yet.
    """

    REQUEST = 0
    REPLY = 1
    FAILED = 2
    TOO_LARGE = 3
    STARTING = 4


HEADER = struct.Struct(">BI")
"""The frame header: the `FrameKind` and the length of the body that follows.

The length lets the receiver reject an oversized body before reading it. The length also reveals a truncated body. QUIC
alone may not, because a stream that the sender abandons halfway can look like one that ended normally.
"""


def check_reply(peer: PeerAddress, kind: int, num_bytes: int, max_reply_bytes: int) -> None:
    """Raise `PeerUnreachable` unless the frame header announces a reply of at most `max_reply_bytes`."""
    if kind == FrameKind.FAILED:
        raise PeerUnreachable(f"peer {peer} failed to handle the request")
    if kind == FrameKind.TOO_LARGE:
        raise PeerUnreachable(f"request is too large: peer {peer} accepts at most {num_bytes} bytes")
    if kind == FrameKind.STARTING:
        raise PeerRefused(f"peer {peer} is still starting", "starting")
    if kind != FrameKind.REPLY:
        raise PeerUnreachable(f"peer {peer} sent a frame of kind {kind} instead of a reply")
    if num_bytes > max_reply_bytes:
        raise PeerUnreachable(f"peer {peer} announced a reply of {num_bytes} bytes, but the limit is {max_reply_bytes}")
