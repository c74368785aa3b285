"""The outbox of a guest: its signed updates that no sealer has downloaded yet.

A guest's own updates never join its record set, because only the sealers' pools count. The outbox keeps them across a
restart, and the ledger keeps their deltas in its store, from which a sealer downloads them.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from spikemesh.swarm.codec import decode_stored_record
from spikemesh.swarm.codec.canonical import encode, parse
from spikemesh.swarm.crdt import Record

OUTBOX_KEY = "outbox"

_DECODER = msgspec.msgpack.Decoder(tuple[bytes, tuple[bytes, ...]])


class Outbox(NamedTuple):
    """A guest's updates.

    Attributes:
        newest: The last update that the guest has signed, even if it was delivered. It may never appear in a pool, so
            only this tells a restarted guest its last sequence number and round.
        unsent: The updates that wait for a sealer, oldest first. There are at most two.
    """

    newest: Record | None = None
    unsent: tuple[Record, ...] = ()

    @classmethod
    def decode(cls, data: bytes | None, run_id: bytes) -> Outbox:
        """Decode what `encode` has returned. None stands for a node that has never submitted an update."""
        if not data:
            return cls()
        newest, unsent = parse(_DECODER, data, "outbox")
        records = tuple(decode_stored_record(wire, run_id=run_id) for wire in unsent)
        return cls(decode_stored_record(newest, run_id=run_id), records)

    def encode(self) -> bytes:
        if self.newest is None:
            return b""
        return encode((self.newest.wire, [record.wire for record in self.unsent]))
