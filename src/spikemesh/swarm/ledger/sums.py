"""Compute sums of updates from the files in a node's store, and store new sums.

Each sum is an `Accumulator`. The sum of the sealed updates is stored with one blob per chunk. A chunk of zeros is
encoded in 0 bytes, and is not stored. The sums are used in three ways:

- The ledger builds its `Replica`, the state in memory, whose sum is the sealed one plus the tail (`build_replica`,
  `extend_replica`).
- A node that signs a manifest computes that manifest's sum (`store_sealed_sum`).
- A node that adopts a manifest derives its chunks from those of an older one (`open_partial`, `store_chunks`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence

from blake3 import blake3

from spikemesh.errors import BlobMissing, InvalidData, StoreCorrupt
from spikemesh.swarm.codec import PackedDelta, decode_buffers, open_delta, read_delta
from spikemesh.swarm.codec.chunks import encode_chunk
from spikemesh.swarm.crdt import Accumulator, BlobRef, Genesis, Manifest, Record, RecordSet, Replica, Update, iter_terms
from spikemesh.swarm.crdt.replica import Term, add_terms, batch_terms
from spikemesh.swarm.ledger.buffers import StoredBuffers
from spikemesh.swarm.ledger.chunks import ChunkPool
from spikemesh.swarm.ledger.store_protocol import NodeStorage
from spikemesh.utils.files.scratch import Blob


class StoredSums:
    """The arithmetic of a ledger. It has no state besides the store and a pool for chunks, and is thread-safe."""

    def __init__(self, store: NodeStorage, genesis: Genesis) -> None:
        self._store = store
        self._num_coordinates = genesis.num_coordinates
        self._buffer_specs = genesis.buffers
        self.buffers = StoredBuffers(store.blobs, genesis)
        self.pool = ChunkPool(store.folder)

    def read_blob(self, digest: bytes) -> Blob | None:
        """Return a stored blob, or None if it is missing or corrupt."""
        with contextlib.suppress(BlobMissing, StoreCorrupt):
            return self._store.blobs.get(digest)
        return None

    def load_delta(self, update: Update) -> PackedDelta:
        """Read and parse an update's delta. Raise `BlobMissing` or `StoreCorrupt` if that fails."""
        return self._read_delta(self._store.blobs.get(update.delta_hash))

    def _read_delta(self, blob: Blob) -> PackedDelta:
        return read_delta(blob, num_coordinates=self._num_coordinates, max_buffer_bytes=self.buffers.max_bytes)

    def check_delta(self, update: Update, blob: Blob) -> PackedDelta:
        """Parse `blob`. Raise `InvalidData` unless it matches the update and is a valid delta for this run."""
        if len(blob) != update.delta_bytes or blake3(blob).digest() != update.delta_hash:
            raise InvalidData(f"the blob ({len(blob)} bytes) is not the record's delta ({update.delta_bytes} bytes)")
        delta = self._read_delta(blob)
        # A delta may also carry buffers, but screening would not show what they do.
        if delta.buffers and update.aggregate is not None:
            raise InvalidData("an aggregate must not carry buffers")
        decode_buffers(delta.buffers, self._buffer_specs)
        return delta

    def find_missing_chunks(self, manifest: Manifest) -> dict[bytes, int]:
        """Return the size in bytes of each chunk of the manifest's sealed accumulator that is not stored, by hash."""
        has = self._store.blobs.has
        return {
            chunk.hash: chunk.num_bytes for chunk in manifest.body.chunks if chunk.num_bytes and not has(chunk.hash)
        }

    def open_sealed(self, manifest: Manifest) -> Accumulator:
        """Open the manifest's sealed accumulator. Reading a chunk that is not stored raises `BlobMissing`."""
        return self.pool.open_sealed(self._num_coordinates, manifest.body.chunks, self._store.blobs.get)

    def open_partial(self, manifest: Manifest) -> Accumulator:
        """Like `open_sealed`, but read a chunk that is not stored as zeros.

        Whatever is computed from such a chunk has the wrong hash, so `store_chunks` with a manifest discards it.
        """
        chunks = manifest.body.chunks
        return self.pool.open_sealed(self._num_coordinates, chunks, lambda digest: self.read_blob(digest) or b"")

    def store_chunks(self, accumulator: Accumulator, manifest: Manifest | None = None) -> tuple[BlobRef, ...]:
        """Store and return the compressed chunks of `accumulator`. With `manifest`, store only those that it lists."""
        refs = list[BlobRef]()
        for index, chunk in enumerate(accumulator.chunks):
            data = encode_chunk(chunk.values)
            ref = BlobRef.describe(data)
            refs.append(ref)
            if data and (manifest is None or manifest.body.chunks[index] == ref):
                self._store.blobs.put_verified(ref.hash, data)
        return tuple(refs)

    def store_sealed_sum(self, current: Replica, manifest: Manifest) -> tuple[BlobRef, ...]:
        """Compute the sum of the updates that `manifest` seals. Store and return its chunks.

        Raises:
            BlobMissing: A delta that must be added or subtracted is not stored.
        """
        roster = current.records.roster
        target = RecordSet(roster, manifest)

        def store_sum(start: Accumulator, summed: RecordSet) -> tuple[BlobRef, ...]:
            """`start` is the sum of `summed`. Add what only `target` has, and subtract what only `summed` has."""
            return self.store_chunks(add_terms(start, iter_terms(summed, target), self.load_delta))

        try:
            # Start from the stored chunks, whose hashes are checked, and not from the sum in memory. A bit that has
            # flipped in memory would otherwise be signed, and spread to every node.
            sealed = current.records.manifest
            return store_sum(self.open_sealed(sealed), RecordSet(roster, sealed))
        except (BlobMissing, StoreCorrupt):
            # A chunk or a delta is lost, but the sum in memory includes it already.
            return store_sum(current.accumulator, current.records)

    def extend_replica(self, replica: Replica, records: Sequence[Record], deltas: Mapping[bytes, Blob]) -> Replica:
        """Return `replica` with these records. `deltas` holds their validated deltas by hash."""

        def load(update: Update) -> PackedDelta:
            blob = deltas.get(update.delta_hash)
            if blob is None:  # The new records have changed the share of an older one.
                return self.load_delta(update)
            return open_delta(blob, num_coordinates=self._num_coordinates, max_buffer_bytes=self.buffers.max_bytes)

        try:
            return replica.insert(records, load, self.buffers.loader)
        except (BlobMissing, StoreCorrupt):  # The older delta is lost, so drop its record until it arrives again.
            return self.build_replica(replica.records.insert(records))

    def build_replica(self, records: RecordSet, known: Accumulator | None = None) -> Replica:
        """Add the tail to the stored sealed accumulator, dropping each record whose delta is unusable.

        Args:
            known: An accumulator to reuse if the result equals it. That saves a copy of the model after each seal,
                which moves updates from the tail to the history but leaves their sum unchanged.
        """
        unusable = set[bytes]()

        def load_usable(batch: list[Term]) -> Iterator[tuple[PackedDelta, int]]:
            for update, weight in batch:
                try:
                    delta = self.load_delta(update)
                except (BlobMissing, StoreCorrupt, InvalidData):
                    unusable.add(update.delta_hash)
                    continue
                if weight:
                    yield delta, weight

        total = self.open_sealed(records.manifest)
        for batch in batch_terms((record.body, record.weight) for record in records.unsealed.values()):
            total = total.accumulate(load_usable(batch))
        if unusable:  # The other records may have other shares without these, so start again.
            tail = {record.id: record for record in records.tail.values() if record.body.delta_hash not in unusable}
            return self.build_replica(RecordSet(records.roster, records.manifest, tail), known)
        # Without `detach`, the sum would go on reading stored chunks, which the next manifest deletes.
        total = known if known is not None and total == known else self.pool.detach(total)
        return Replica(records, total, self.buffers.fold_tail(records))
