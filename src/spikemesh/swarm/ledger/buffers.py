"""Compute the run's buffers from the blobs in a node's store, and store those of a new manifest."""

from __future__ import annotations

import contextlib
from collections.abc import Collection

from spikemesh.errors import BlobMissing, InvalidData, StoreCorrupt
from spikemesh.swarm.codec import decode_buffers, max_buffer_bytes, open_delta
from spikemesh.swarm.crdt import BlobRef, Genesis, Manifest, ManifestBody, RecordSet, Replica, Update
from spikemesh.swarm.crdt.buffers import EMPTY_FOLD, NO_BUFFERS, BufferFold, BufferLoader, Buffers
from spikemesh.swarm.ledger.store_protocol import BlobStorage

REFOLDED_UPDATES = 256
"""After a removal, the affected buffers are folded anew from at most this many of the newest sealed updates."""


class StoredBuffers:
    """The buffers of a ledger. It has no state besides the store, and reads nothing in a run without buffers.

    Attributes:
        max_bytes: The most that buffers add to the size of a delta.
    """

    def __init__(self, blobs: BlobStorage, genesis: Genesis) -> None:
        self._blobs = blobs
        self._specs = genesis.buffers
        self._num_coordinates = genesis.num_coordinates
        self.max_bytes = max_buffer_bytes(genesis.buffers)

    @property
    def loader(self) -> BufferLoader | None:
        """The argument for `Replica.insert`."""
        return self._load_if_stored if self._specs else None

    def _load(self, update: Update) -> Buffers:
        blob = self._blobs.get(update.delta_hash)
        delta = open_delta(blob, num_coordinates=self._num_coordinates, max_buffer_bytes=self.max_bytes)
        return decode_buffers(delta.buffers, self._specs)

    def _load_if_stored(self, update: Update) -> Buffers:
        """Skip a lost delta. If it is in the tail, the digest then differs from a peer's, and the node recomputes."""
        with contextlib.suppress(BlobMissing, StoreCorrupt, InvalidData):
            return self._load(update)
        return NO_BUFFERS

    def read_sealed(self, manifest: ManifestBody) -> Buffers:
        """Read and validate a manifest's buffers. This may raise `BlobMissing`, `StoreCorrupt` or `InvalidData`."""
        if manifest.buffers is None:
            return NO_BUFFERS
        data = self._blobs.get(manifest.buffers.hash)
        if len(data) != manifest.buffers.num_bytes:
            raise InvalidData(f"the manifest states {manifest.buffers.num_bytes} bytes of buffers, got {len(data)}")
        return decode_buffers(data, self._specs)

    def fold_tail(self, records: RecordSet) -> BufferFold:
        """Blend the tail into the manifest's stored buffers. Raises the errors of `read_sealed`."""
        if not self._specs:
            return EMPTY_FOLD
        sealed = self.read_sealed(records.manifest.body)
        return BufferFold.start(sealed).with_updates(records.unsealed.values(), self._load_if_stored)

    def store(self, buffers: Buffers) -> BlobRef | None:
        """Store the blob for a manifest with these buffers, and return it."""
        if buffers.ref is not None:
            self._blobs.put_verified(buffers.ref.hash, buffers.encode())
        return buffers.ref

    def compute_sealed(self, current: Replica, manifest: Manifest) -> Buffers:
        """Return the buffers for a manifest that extends that of `current`, and may remove updates or sealers.

        Raises:
            BlobMissing: The delta of a removed update is not stored.
        """
        if not self._specs:
            return NO_BUFFERS
        old = current.records.manifest
        sealed = current.fold.sealed
        tainted = self._find_tainted(old, manifest)
        if tainted:
            refolded = self._refold(manifest, stop=old.body.num_updates)
            arrays = {name: values for name, values in sealed.arrays.items() if name not in tainted}
            arrays |= {name: values for name, values in refolded.arrays.items() if name in tainted}
            sealed = Buffers(arrays)
        return BufferFold.start(sealed).with_updates(manifest.iter_gained(old), self._load_if_stored).result

    def _find_tainted(self, old: Manifest, new: Manifest) -> Collection[str]:
        """Return the names of the buffers of `old` that a removed update or a removed sealer may have affected."""
        if new.body.reset.num_removed_sealers > old.body.reset.num_removed_sealers:
            return {spec.name for spec in self._specs}
        return {name for record in old.iter_gained(new) for name in self._load(record.body).arrays}

    def _refold(self, manifest: Manifest, stop: int) -> Buffers:
        """Fold the newest sealed updates before the position `stop`. A blend cannot be undone as an addition can."""
        newest = []
        for entry in manifest.iter_backward(stop=stop):
            if entry.removal is None:
                newest.append(entry.record)
            if len(newest) == REFOLDED_UPDATES:
                break
        return EMPTY_FOLD.with_updates(newest, self._load_if_stored).result
