"""Compress one *chunk* without loss: up to 65,536 values of the accumulator, which is the int64 sum of all updates.

Nodes store and download that sum in this form. Its values rarely need all eight bytes, and many are zero:

    encoded chunk = width (1 byte), a bitmap of the nonzero values, and each nonzero value in `width` bytes

A chunk of zeros is encoded as no bytes. A general-purpose compressor could not be used, because a manifest names chunks
by the hash of their encoding, which every node must be able to reproduce. See docs/design/wire-format.md.

Shape letters: N is the number of values in the chunk.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.errors import InvalidData
from spikemesh.swarm.crdt.accumulator import ChunkValues
from spikemesh.utils.coordinates import CHUNK_COORDINATES
from spikemesh.utils.files.scratch import Blob

MAX_WIDTH = 8
MAX_CHUNK_BYTES = 1 + CHUNK_COORDINATES // 8 + MAX_WIDTH * CHUNK_COORDINATES
MIN_DENSITY_FOR_MASK = 0.9
"""If more values than this are nonzero, NumPy selects them faster by a boolean mask than by their indices."""


def encode_chunk(values: ChunkValues) -> bytes:
    """Encode `values` [N] with the smallest width that holds all of them in two's complement."""
    is_nonzero = values != 0
    nonzero = values[_select(is_nonzero)]
    if not len(nonzero):
        return b""
    # A negative `n` needs as many bits as `~n`, which is `-n - 1`. For example, -128 fits in a byte just as 127 does.
    magnitude = max(int(nonzero.max()), ~int(nonzero.min()))
    width = magnitude.bit_length() // 8 + 1  # This leaves room for the sign bit.
    little_endian = np.ascontiguousarray(nonzero, "<i8")
    # View the first `width` bytes of every eight, as opaque ("V") items.
    low_bytes = np.ndarray(len(nonzero), f"V{width}", little_endian, strides=(MAX_WIDTH,))
    bitmap = np.packbits(is_nonzero, bitorder="little")
    return b"".join((bytes([width]), bitmap.data, low_bytes.copy().view(np.uint8).data))


def decode_chunk(data: Blob, size: int) -> ChunkValues:
    """Decode a chunk of `size` values into a new array [N].

    Raises:
        InvalidData: If the width is out of range, or if `data` does not have the length that its bitmap implies.
    """
    if not data:
        return np.zeros(size, np.int64)
    width = data[0]
    bitmap_bytes = (size + 7) // 8
    body_offset = 1 + bitmap_bytes
    if not 1 <= width <= MAX_WIDTH or len(data) < body_offset:
        raise InvalidData(f"{len(data)} bytes with a width of {width} are not a chunk of {size} values")
    bitmap = np.frombuffer(data[1:body_offset], np.uint8)
    is_nonzero = np.unpackbits(bitmap, count=size, bitorder="little").view(bool)
    count = np.count_nonzero(is_nonzero)
    if len(data) != body_offset + count * width:
        raise InvalidData(f"a chunk with {count} values of {width} bytes cannot have {len(data)} bytes")
    # Read overlapping int64s, `width` bytes apart, each with one value in its upper bytes. Shifting down then drops the
    # bytes that precede the value, and extends its sign.
    padding_bytes = MAX_WIDTH - width
    padded = bytes(padding_bytes) + data[body_offset:]
    overlapping = np.ndarray(count, "<i8", padded, strides=(width,))
    nonzero: ChunkValues = overlapping >> (8 * padding_bytes)
    if count == size:
        return nonzero
    values = np.zeros(size, np.int64)
    values[_select(is_nonzero)] = nonzero
    return values


def _select(mask: npt.NDArray[np.bool_]) -> npt.NDArray[np.bool_ | np.intp]:
    """Return the fastest index that selects the same values as `mask` [N]."""
    return mask if np.count_nonzero(mask) > MIN_DENSITY_FOR_MASK * len(mask) else np.flatnonzero(mask)
