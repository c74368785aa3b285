"""Compress one chunk of an accumulator without loss, for snapshots and temporary files.

    encoded chunk = width (1 byte), a bitmap of the nonzero values, and each nonzero value in `width` bytes

A chunk of zeros is encoded as no bytes. A general-purpose compressor could not be used, because a manifest names chunks
by the hash of their encoding, which every node must be able to reproduce. See docs/design/wire-format.md.

Shape letters: N is the number of values in the chunk.
"""

from __future__ import annotations

import numpy as np

from spikemesh.errors import InvalidData
from spikemesh.swarm.crdt.accumulator import ChunkValues
from spikemesh.utils.coordinates import CHUNK_COORDINATES
from spikemesh.utils.files.scratch import Blob

MAX_WIDTH = 8
MAX_CHUNK_BYTES = 1 + CHUNK_COORDINATES // 8 + MAX_WIDTH * CHUNK_COORDINATES


def encode_chunk(values: ChunkValues) -> bytes:
    """Encode `values` [N] with the smallest width that holds all of them in two's complement."""
    is_nonzero = values != 0
    nonzero = values if is_nonzero.all() else values.compress(is_nonzero)
    if not len(nonzero):
        return b""
    width = max(int(nonzero.max()), ~int(nonzero.min())).bit_length() // 8 + 1
    low_bytes = np.ndarray(len(nonzero), f"V{width}", np.ascontiguousarray(nonzero, "<i8"), strides=(MAX_WIDTH,))
    return b"".join((bytes([width]), np.packbits(is_nonzero, bitorder="little").data, low_bytes.copy().tobytes()))


def decode_chunk(data: Blob, size: int) -> ChunkValues:
    """Decode a chunk of `size` values into a new array [N].

    Raises:
        InvalidData: If the width is out of range, or if `data` does not have the length that its bitmap implies.
    """
    if not data:
        return np.zeros(size, np.int64)
    width = data[0]
    body_offset = 1 + -(-size // 8)
    if not 1 <= width <= MAX_WIDTH or len(data) < body_offset:
        raise InvalidData(f"{len(data)} bytes with a width of {width} are not a chunk of {size} values")
    is_nonzero = np.unpackbits(np.frombuffer(data[1:body_offset], np.uint8), count=size, bitorder="little").view(bool)
    count = np.count_nonzero(is_nonzero)
    if len(data) != body_offset + count * width:
        raise InvalidData(f"a chunk with {count} values of {width} bytes cannot have {len(data)} bytes")
    # Read each value as the upper bytes of an int64, so that shifting it down extends its sign.
    padded = bytes(MAX_WIDTH - width) + data[body_offset:]
    nonzero: ChunkValues = np.ndarray(count, "<i8", padded, strides=(width,)) >> 8 * (MAX_WIDTH - width)
    if count == size:
        return nonzero
    values = np.zeros(size, np.int64)
    values[np.flatnonzero(is_nonzero)] = nonzero
    return values
