"""Compress one chunk of the accumulator without loss.

Nodes store and download that sum in this form. Its values rarely need all eight bytes, and many are zero:

    encoded chunk = width (1 byte), a bitmap of the nonzero values, and each nonzero value in `width` bytes

A chunk of zeros is encoded as no bytes. A general-purpose compressor could not be used, because a manifest names chunks
by the hash of their encoding, which every node must be able to reproduce. See docs/design/wire-format.md.

Shape letters: N is the number of values in the chunk.
"""

from __future__ import annotations

import numpy as np

from spikemesh.errors import InvalidData
from spikemesh.kernels import native
from spikemesh.swarm.crdt.accumulator import ChunkValues
from spikemesh.utils.coordinates import CHUNK_COORDINATES
from spikemesh.utils.files.scratch import Blob

MAX_WIDTH = 8
MAX_CHUNK_BYTES = 1 + CHUNK_COORDINATES // 8 + MAX_WIDTH * CHUNK_COORDINATES


def encode_chunk(values: ChunkValues) -> bytes:
    """Encode `values` [N] with the smallest width that holds all of them in two's complement."""
    encoded = np.empty(MAX_CHUNK_BYTES, np.uint8)
    num_bytes = native.encode_sums(np.ascontiguousarray(values, np.int64), encoded)
    return encoded[:num_bytes].tobytes()


def decode_chunk(data: Blob, size: int) -> ChunkValues:
    """Decode a chunk of `size` values into a new array [N].

    Raises:
        InvalidData: If the width is out of range, or if `data` does not have the length that its bitmap implies.
    """
    if not data:
        return np.zeros(size, np.int64)
    width = data[0]
    bitmap_bytes = (size + 7) // 8
    if not 1 <= width <= MAX_WIDTH or len(data) < 1 + bitmap_bytes:
        raise InvalidData(f"{len(data)} bytes with a width of {width} are not a chunk of {size} values")
    values = np.empty(size, np.int64)
    expected_bytes = native.decode_sums(np.frombuffer(data, np.uint8), values)
    if len(data) != expected_bytes:
        raise InvalidData(f"a chunk has {len(data)} bytes, but its width and its bitmap imply {expected_bytes}")
    return values
