"""Split simulated traffic into new payload, repeated payload and control overhead."""

from __future__ import annotations

from blake3 import blake3

from spikemesh.swarm.codec import BlobPart, Message
from spikemesh.swarm.crdt import SyncMessage


class TrafficMeter:
    """Counts the bytes of all messages in three categories.

    Attributes:
        payload_bytes: The bytes of weight updates and of the signed records that announce them, counted the first
            time that each node receives them.
        repeated_bytes: The bytes of updates and records that the receiving node had already received.
        control_bytes: All other bytes, which are protocol overhead.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.payload_bytes = self.repeated_bytes = self.control_bytes = 0
        self._seen: set[bytes] = set()

    def add(self, receiver: bytes, num_bytes: int, message: Message) -> None:
        """Count a message that was sent to the peer id `receiver`. `num_bytes` is its encoded size."""
        num_payload_bytes = 0
        for piece in _get_payload(message):
            num_payload_bytes += len(piece)
            key = blake3(receiver + piece).digest(16)
            if key in self._seen:
                self.repeated_bytes += len(piece)
            else:
                self._seen.add(key)
                self.payload_bytes += len(piece)
        self.control_bytes += num_bytes - num_payload_bytes


def _get_payload(message: Message) -> tuple[bytes, ...]:
    match message:
        case SyncMessage():
            return message.records
        case BlobPart():
            return (message.data,)
        case _:
            return ()
