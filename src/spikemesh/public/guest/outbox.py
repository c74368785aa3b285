"""The outbox of a guest, which keeps its last update until an aggregator has downloaded it, even across a restart.

A guest's own updates never join the ledger, because only aggregates count. The record is a value in the node's store,
and the delta lies in the store's `outbox`, from which the node serves it to aggregators.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

import msgspec

from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.public.signs import Selection
from spikemesh.swarm.codec import decode_stored_record
from spikemesh.swarm.codec.canonical import encode, parse
from spikemesh.swarm.crdt import Record
from spikemesh.swarm.node import Node
from spikemesh.utils.files.scratch import Blob

OUTBOX_KEY = "outbox"

_DECODER = msgspec.msgpack.Decoder(tuple[bytes, bool])


class _Content(NamedTuple):
    record: Record | None = None
    is_unsent: bool = False


class Outbox:
    """A guest's last update. Any thread may read the properties."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._store = node.ledger.store
        self._lock = asyncio.Lock()
        self._content = _Content()
        saved = self._store.get_value(OUTBOX_KEY)
        if saved:
            wire, is_unsent = parse(_DECODER, saved, "outbox")
            record = decode_stored_record(wire, run_id=node.ledger.run_id)
            self._set_content(_Content(record, is_unsent))
        self._delete_other_deltas()  # A crash may have left one.

    @property
    def newest(self) -> Record | None:
        """The last update that the guest has signed, even if it was delivered.

        It may never appear in an aggregate, so only this tells a restarted guest its last sequence number and round.
        """
        return self._content.record

    @property
    def unsent(self) -> Record | None:
        """That update, if it still waits for an aggregator."""
        record, is_unsent = self._content
        return record if is_unsent else None

    async def put(self, record: Record, delta: Blob) -> None:
        """Store an update and its delta durably."""
        async with self._lock:
            await self._node.offload(self._store.outbox.put_verified, record.body.delta_hash, delta)
            await self._node.offload(self._save, record, True)

    async def clear(self) -> None:
        """Delete the delta of the unsent update, because it was delivered or can no longer count."""
        async with self._lock:
            if (record := self.unsent) is not None:
                await self._node.offload(self._save, record, False)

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

    def _save(self, record: Record, is_unsent: bool) -> None:
        self._store.set_value(OUTBOX_KEY, encode((record.wire, is_unsent)))
        self._set_content(_Content(record, is_unsent))
        self._delete_other_deltas()

    def _set_content(self, content: _Content) -> None:
        self._content = content
        # A guest whose link is too slow for a whole update relays nothing while one waits.
        whole_bytes = Selection().count_bytes(self._node.ledger.num_coordinates)
        unsent = self.unsent
        self._node.uploads.is_paused = unsent is not None and unsent.body.delta_bytes < whole_bytes

    def _delete_other_deltas(self) -> None:
        unsent = self.unsent
        for digest in list(self._store.outbox.hashes()):
            if unsent is None or digest != unsent.body.delta_hash:
                self._store.outbox.delete(digest)
