"""Keep accumulators on disk, so that a node's memory does not grow with the model.

An `Accumulator` is a tuple of immutable chunks, each of which produces its values on demand. The chunks of the sealed
sum are durable blobs. All other sums can be recomputed, so their chunks live in the ledger's `ChunkPool`, which is fast
but does not survive the process. `WeightsView` reads an accumulator as weights. See docs/design/store.md.
"""

from __future__ import annotations

import itertools
import math
import threading
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache, partial
from pathlib import Path

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from spikemesh.errors import StoreCorrupt
from spikemesh.swarm.codec.chunks import MAX_CHUNK_BYTES, decode_chunk, encode_chunk
from spikemesh.swarm.crdt import Accumulator, ArrayChunk, BlobRef, Chunk
from spikemesh.swarm.crdt.accumulator import ChunkValues, get_zero_chunk
from spikemesh.utils.coordinates import Vector, compute_chunk_sizes
from spikemesh.utils.files.scratch import Blob, Scratch

MAX_RESIDENT_CHUNKS = 256
"""A pool keeps this many chunks (128 MiB) in memory, so the sums of a small model never reach the disk."""

MAX_AGGREGATOR_BYTES = 6_500_000_000
"""An aggregator keeps further chunks in memory, compressed, up to this size. That holds a billion parameters' sum.

It runs day and night, and would otherwise wear its disk out by writing the whole sum in every round.
"""

REGION_BYTES = math.ceil(MAX_CHUNK_BYTES / 4096) * 4096
"""Room for the largest encoded chunk, rounded up to whole 4 KiB disk blocks."""
MAX_POOL_BYTES = 1 << 42
"""The temporary file may grow to 4 TiB, but only the regions that were written take disk space."""

CACHED_TILES = 4


class ChunkPool:
    """Holds chunks in memory up to a limit, and the rest compressed: in memory or in regions of one temporary file.

    A region is reused once its chunk has been garbage collected, so every accumulator stays valid for as long as a
    thread refers to it. The pool is thread-safe. The finalizer that frees a chunk takes no lock, because it can run at
    any point in any thread, even in one that holds the lock.

    Args:
        folder: A folder on the disk to use. None stands for the system's folder for temporary files.

    Attributes:
        max_resident: The most chunks to hold uncompressed.
        max_compressed_bytes: The memory for compressed chunks. Changing it affects only those that are added later.
    """

    def __init__(self, folder: Path | None) -> None:
        self.max_resident = MAX_RESIDENT_CHUNKS
        self.max_compressed_bytes = 0
        self._compressed_bytes = 0
        self._freed_sizes = deque[int]()
        self._counting = threading.Lock()  # Finalizers never take it.
        self._folder = folder
        self._resident = weakref.WeakSet[ArrayChunk]()
        self._free_regions = list[int]()
        self._new_regions = itertools.count()

    @cached_property
    def _file(self) -> Scratch:
        return Scratch(MAX_POOL_BYTES, self._folder)

    def add(self, values: ChunkValues) -> Chunk:
        """Return a chunk with `values`, which must not change afterward. Raise `StoreFull` if the disk is full."""
        chunk = ArrayChunk(values)
        if len(self._resident) < self.max_resident:
            self._resident.add(chunk)
            return chunk
        data = encode_chunk(values)
        if self._reserve_memory(len(data)):
            compressed = _CompressedChunk(data, len(values), chunk.digest)
            weakref.finalize(compressed, self._freed_sizes.append, len(data)).atexit = False
            return compressed
        try:
            region = self._free_regions.pop()
        except IndexError:
            region = next(self._new_regions)
        file = self._file
        spilled = _SpilledChunk(file, region * REGION_BYTES, BlobRef.describe(data), len(values), chunk.digest)
        finalizer = weakref.finalize(spilled, self._free_regions.append, region)
        finalizer.atexit = False
        file.write(spilled.offset, data)
        return spilled

    def _reserve_memory(self, num_bytes: int) -> bool:
        with self._counting:
            while self._freed_sizes:
                self._compressed_bytes -= self._freed_sizes.pop()
            fits = self._compressed_bytes + num_bytes < self.max_compressed_bytes
            if fits:
                self._compressed_bytes += num_bytes
            return fits

    def open_sealed(
        self, num_coordinates: int, chunks: Sequence[BlobRef], read_blob: Callable[[bytes], Blob]
    ) -> Accumulator:
        """Return a sealed accumulator without reading it. Sums that are derived from it are kept in this pool.

        `chunks` has each chunk's hash and encoded size, in order. A size of 0 stands for a chunk of zeros.
        """
        sizes = compute_chunk_sizes(num_coordinates).tolist()
        opened = (
            EncodedChunk(partial(read_blob, ref.hash), size) if ref.num_bytes else get_zero_chunk(size)
            for ref, size in zip(chunks, sizes, strict=True)
        )
        return Accumulator(num_coordinates, tuple(opened), self.add)

    def detach(self, accumulator: Accumulator) -> Accumulator:
        """Return an equal accumulator that no longer reads blobs, which a newer manifest would delete."""
        chunks = (self.add(chunk.values) if isinstance(chunk, EncodedChunk) else chunk for chunk in accumulator.chunks)
        return replace(accumulator, chunks=tuple(chunks))


@dataclass(frozen=True, eq=False)
class _CompressedChunk:
    """An encoded chunk in memory. `size` and `digest` describe its values."""

    data: bytes
    size: int
    digest: bytes

    @property
    def values(self) -> ChunkValues:
        return decode_chunk(self.data, self.size)


@dataclass(frozen=True, eq=False)
class _SpilledChunk:
    """A chunk in the pool's file. `encoded` describes its bytes there, and `size` and `digest` its values."""

    file: Scratch
    offset: int
    encoded: BlobRef
    size: int
    digest: bytes

    @property
    def values(self) -> ChunkValues:
        data = self.file.read(self.offset, self.encoded.num_bytes)
        if blake3(data).digest() != self.encoded.hash:
            raise StoreCorrupt("A temporary file of this node is damaged. Check the disk, and start the node again.")
        return decode_chunk(data, self.size)


@dataclass(frozen=True, eq=False)
class EncodedChunk:
    """A chunk that is read and decoded on each access, so that the whole sum is never in memory."""

    read: Callable[[], Blob]
    size: int

    @property
    def values(self) -> ChunkValues:
        return decode_chunk(self.read(), self.size)

    @property
    def digest(self) -> bytes:
        return ArrayChunk(self.values).digest


class WeightsView:
    """One version of the merged weights, as a float32 `Vector` whose slices are computed on demand.

    The last few slices are cached, so the weights of a small model are computed only once.
    """

    dtype = np.dtype(np.float32)

    def __init__(self, accumulator: Accumulator, initial_weights: Vector, fixed_point_exponent: int) -> None:
        self.shape = (accumulator.num_coordinates,)
        self.chunk_versions = accumulator.chunks  # See `ChangeFinder`.

        @lru_cache(CACHED_TILES)
        def compute(start: int, stop: int) -> npt.NDArray[np.float32]:
            weights = accumulator.materialize(initial_weights, fixed_point_exponent, slice(start, stop))
            weights.flags.writeable = False
            return weights

        self._compute = compute

    def __getitem__(self, span: slice, /) -> npt.NDArray[np.float32]:
        start, stop, _ = span.indices(self.shape[0])
        return self._compute(start, stop)
