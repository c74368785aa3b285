"""The outbox of a guest: its signed update that no sealer has downloaded yet.

A guest's own updates never join its record set, because only the sealers' aggregates count. The outbox keeps one across
a restart, and the ledger keeps its delta in the store, from which a sealer downloads it.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from spikemesh.swarm.codec import decode_stored_record
from spikemesh.swarm.codec.canonical import encode, parse
from spikemesh.swarm.crdt import Record

OUTBOX_KEY = "outbox"

_DECODER = msgspec.msgpack.Decoder(tuple[bytes, bool])


class Outbox(NamedTuple):
    """A guest's last update.

    Attributes:
        newest: The last update that the guest has signed, even if it was delivered. It may never appear in an
            aggregate, so only this tells a restarted guest its last sequence number and round.
        is_unsent: Whether that update still waits for a sealer.
    """

    newest: Record | None = None
    is_unsent: bool = False

    @property
    def unsent(self) -> Record | None:
        return self.newest if self.is_unsent else None

    @classmethod
    def decode(cls, data: bytes | None, run_id: bytes) -> Outbox:
        """Decode what `encode` has returned. None stands for a node that has never submitted an update."""
        if not data:
            return cls()
        newest, is_unsent = parse(_DECODER, data, "outbox")
        return cls(decode_stored_record(newest, run_id=run_id), is_unsent)

    def encode(self) -> bytes:
        if self.newest is None:
            return b""
        return encode((self.newest.wire, self.is_unsent))
