"""The transport of a node that trains alone. It opens no socket, and reaches nobody."""

from __future__ import annotations

from spikemesh.errors import PeerUnreachable
from spikemesh.swarm.transport.base import (
    Handler,
    MemberCheck,
    PeerAddress,
    Transport,
    TransportStatistics,
    assume_stranger,
)


class OfflineTransport(Transport):
    """A `Transport` for the node with the public key `node_id`."""

    def __init__(self, node_id: bytes) -> None:
        self._address = PeerAddress(id=node_id)
        self.is_member: MemberCheck = assume_stranger
        self.is_established: MemberCheck = assume_stranger

    @property
    def address(self) -> PeerAddress:
        return self._address

    async def open(self) -> None:
        pass

    async def start(self, handler: Handler) -> None:
        pass

    async def request(self, peer: PeerAddress, message: bytes, *, timeout_s: float, max_reply_bytes: int) -> bytes:
        raise PeerUnreachable(f"this node is offline, so it cannot reach {peer}")

    def is_sending(self, peer_id: bytes) -> bool:
        return False

    def statistics(self) -> TransportStatistics:
        return TransportStatistics()

    async def wait_for_relay(self, timeout_s: float | None = None) -> bool:
        return False

    async def close(self) -> None:
        pass
