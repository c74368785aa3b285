"""The outbox of a guest, which keeps each fragment until an aggregator has downloaded it, even across a restart.

A guest's own updates never join the ledger, because only aggregates count. The records are a value in the node's
store, and the deltas lie in the store's `outbox`, from which the node serves them to aggregators.

Only one aggregator may download a fragment. An aggregate does not say which fragments it holds, so a second aggregator
could not tell that the first has used it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import NamedTuple

import msgspec

from spikemesh.errors import BlobMissing, StoreCorrupt, StoreError
from spikemesh.swarm.codec import decode_stored_record
from spikemesh.swarm.codec.canonical import encode, parse
from spikemesh.swarm.crdt import Record
from spikemesh.swarm.node import Node
from spikemesh.utils.files.scratch import Blob

OUTBOX_KEY = "outbox"

_DECODER = msgspec.msgpack.Decoder(tuple[list[bytes], bool, bytes | None])


class _Content(NamedTuple):
    newest: Record | None = None
    unsent: tuple[Record, ...] = ()
    recipient: bytes | None = None


class Outbox:
    """The fragments that a guest has yet to deliver. Any thread may read the properties.

    It usually holds at most one. A guest whose steps are long hands over several at once, but never two of one part of
    the model.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._store = node.ledger.store
        self._lock = asyncio.Lock()
        self._content = _Content()
        saved = self._store.get_value(OUTBOX_KEY)
        if saved:
            wires, are_unsent, recipient = parse(_DECODER, saved, "outbox")
            records = tuple(decode_stored_record(wire, run_id=node.ledger.run_id) for wire in wires)
            self._set_content(_Content(records[-1], records if are_unsent else (), recipient))
        self._delete_other_deltas()  # A crash may have left one.

    @property
    def newest(self) -> Record | None:
        """The last fragment that the guest has signed, even if it was delivered.

        It may never appear in an aggregate, so only this tells a restarted guest its last sequence number and round.
        """
        return self._content.newest

    @property
    def unsent(self) -> tuple[Record, ...]:
        """The fragments that still wait for an aggregator, oldest first."""
        return self._content.unsent

    @property
    def next(self) -> Record | None:
        """The fragment to deliver now."""
        return next(iter(self.unsent), None)

    @property
    def recipient(self) -> bytes | None:
        """The aggregator that has begun to download `next`, and may thus have it."""
        return self._content.recipient

    async def put(self, record: Record, delta: Blob) -> None:
        """Store a fragment and its delta durably."""
        async with self._lock:
            await self._node.offload(self._store.outbox.put_verified, record.body.delta_hash, delta)
            await self._node.offload(self._save, _Content(record, (*self.unsent, record), self.recipient))

    async def release(self, digest: bytes, aggregator: bytes) -> bool:
        """Return whether `aggregator` may download the delta with this hash. If so, it becomes the `recipient`."""
        async with self._lock:
            if self.next is None or self.next.body.delta_hash != digest:
                return False
            if self.recipient is None:
                self._set_content(self._content._replace(recipient=aggregator))
                with suppress(StoreError):  # `remove_next` reports a full disk, once the download has ended.
                    await self._node.offload(self._save, self._content)
            return self.recipient == aggregator

    async def remove_next(self) -> None:
        """Delete the oldest unsent fragment, because it was delivered or can no longer count."""
        async with self._lock:
            if self.unsent:
                await self._node.offload(self._save, _Content(self.newest, self.unsent[1:]))

    async def has_delta(self, record: Record, *, verify: bool) -> bool:
        """Return whether the delta of `record` is still there. With `verify`, also read it and check its hash."""
        digest = record.body.delta_hash
        if not verify:
            return self._store.outbox.has(digest)
        try:
            await self._node.offload(self._store.outbox.get, digest)
        except (BlobMissing, StoreCorrupt):
            return False
        return True

    def _save(self, content: _Content) -> None:
        assert content.newest is not None
        wires = [record.wire for record in content.unsent or (content.newest,)]
        self._store.set_value(OUTBOX_KEY, encode((wires, bool(content.unsent), content.recipient)))
        self._set_content(content)
        self._delete_other_deltas()

    def _set_content(self, content: _Content) -> None:
        self._content = content

    def _delete_other_deltas(self) -> None:
        kept = {record.body.delta_hash for record in self.unsent}
        for digest in set(self._store.outbox.hashes()) - kept:
            self._store.outbox.delete(digest)
