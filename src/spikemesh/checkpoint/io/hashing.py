"""Hash the tensors of a checkpoint, independently of the file format.

The hash is a tree with three levels:

    chunk      = hash(CHUNK_BYTES of a tensor's data; the last chunk may be shorter)
    tensor     = hash(name, dtype and shape as JSON, followed by the chunk hashes)
    checkpoint = hash(tensor hashes, sorted by name)

A PyTorch file and a sharded safetensors checkpoint with bit-identical tensors therefore have the same hash. Chunks can
be hashed in any order and on several threads, so a merge hashes its inputs while it reads them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec
from blake3 import blake3
from xxhash import xxh3_128_digest

from spikemesh.checkpoint.io.source import Checkpoint, Tensor, TensorInfo
from spikemesh.checkpoint.io.tiles import Buffers, Bytes, Tile, iter_tiles, parallel_for_each
from spikemesh.utils.progress import Progress

CHUNK_BYTES = 1 << 20

HashFunction = Callable[[bytes | memoryview], bytes]

CONTENT: HashFunction = lambda data: blake3(data).digest()  # noqa: E731
"""The content hash, which identifies a checkpoint. It is cryptographic, so it cannot be forged."""
CHECKSUM: HashFunction = xxh3_128_digest
"""The checksum, which detects whether a merged file has changed since it was written.

The checksum is ten times as fast as the content hash, but not cryptographic. A cryptographic hash would not be safer:
the value is stored in the file's own metadata, so an attacker who can edit the tensors can replace the value too.
"""


class TreeHash:
    """Compute a checkpoint's hash incrementally. Several threads may `add` different chunks at the same time."""

    def __init__(self, tensors: Mapping[str, TensorInfo], function: HashFunction = CONTENT) -> None:
        self._tensors = tensors
        self._digest = function
        self._digest_size = len(function(b""))
        num_chunks = {name: -(-tensor.size_bytes // CHUNK_BYTES) for name, tensor in tensors.items()}
        self._chunk_hashes = {name: bytearray(self._digest_size * count) for name, count in num_chunks.items()}

    def add(self, name: str, start: int, data: Bytes) -> None:
        """Hash part of a tensor.

        Args:
            name: The tensor that `data` belongs to.
            start: Byte offset in the tensor. Must be a multiple of `CHUNK_BYTES`.
            data: Whole chunks. Only the last chunk of the tensor may be shorter.
        """
        hashes = self._chunk_hashes[name]
        for offset in range(0, len(data), CHUNK_BYTES):
            position = (start + offset) // CHUNK_BYTES * self._digest_size
            hashes[position : position + self._digest_size] = self._digest(data[offset : offset + CHUNK_BYTES].data)

    def hexdigest(self) -> str:
        """Return the checkpoint's hash. Call this only after all chunks have been added."""
        return self._digest(b"".join(self._hash_tensor(name) for name in sorted(self._tensors))).hex()

    def is_same(self, one: str, other: str) -> bool:
        """Return whether two tensors are bit-identical. Call this only after all chunks have been added."""
        first = self._tensors[one]
        second = self._tensors[other]
        return first.describe() == second.describe() and self._chunk_hashes[one] == self._chunk_hashes[other]

    def _hash_tensor(self, name: str) -> bytes:
        tensor = self._tensors[name]
        header = msgspec.json.encode([name, tensor.dtype.name, list(tensor.shape)])
        return self._digest(header + self._chunk_hashes[name])


def read_chunks(
    checkpoint: Checkpoint, visit: Callable[[Tensor, int, Bytes], None], progress: Progress, num_threads: int | None
) -> None:
    """Read every tensor, and call `visit(tensor, start, data)` for each chunk, from several threads."""

    def read(item: tuple[Tensor, Tile], buffers: Buffers) -> None:
        tensor, tile = item
        data = buffers(0, tile.count)
        tensor.read(tile.start, data.data)
        visit(tensor, tile.start, data)
        progress.advance(len(data))

    progress.begin(f"reading {checkpoint.path.name}", checkpoint.size_bytes)
    items = ((t, tile) for t in checkpoint.tensors.values() for tile in iter_tiles(t.size_bytes, CHUNK_BYTES))
    parallel_for_each(items, read, num_threads=num_threads)


NUM_SAMPLED_TENSORS = 64
SAMPLE_BYTES = 4096


def hash_sample(checkpoint: Checkpoint) -> bytes:
    """Hash the names, dtypes and shapes of all tensors, and a few kilobytes from the middle of the largest tensors.

    This costs only a few disk seeks. Different sample hashes prove that two checkpoints differ, so the search for
    duplicate inputs needs a full hash only where they are equal.
    """
    header = [[name, tensor.dtype.name, list(tensor.shape)] for name, tensor in checkpoint.tensors.items()]
    hasher = blake3(msgspec.json.encode(header))
    largest = sorted(checkpoint.tensors.values(), key=lambda tensor: (-tensor.size_bytes, tensor.name))
    for tensor in largest[:NUM_SAMPLED_TENSORS]:
        size = min(SAMPLE_BYTES, tensor.size_bytes)
        # A read must begin at a whole element, and the widest dtype has 8 bytes.
        start = (tensor.size_bytes - size) // 2 // 8 * 8
        buffer = bytearray(size)
        tensor.read(start, memoryview(buffer))
        hasher.update(buffer)
    return hasher.digest()
