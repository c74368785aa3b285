"""NumPy reference implementation of the position encodings of a delta (a sparse weight update).

The parameters are split into *chunks* of up to 65,536. A delta has values for only some parameters of each chunk. These
are its *sent* values, and their indices within the chunk are their *positions*. Each chunk stores its positions in
whichever of three *forms* is shortest:

- `FULL`: every value is sent, so no bytes are needed.
- `BITMAP`: one bit per parameter of the chunk.
- `RICE + k`: Golomb-Rice coded gaps (Golomb 1966; Rice 1979). A gap is the number of parameters skipped before a sent
  value. The gap's low k bits are stored verbatim. Its high part q = gap >> k is stored in unary, as q zeros and a one.

The low bits of all gaps come first, followed by all unary parts, so NumPy can decode both without a loop over the gaps.
Each byte is filled starting at its least significant bit, and unused bits in the last byte are zero.

Shapes: C chunks.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.utils.coordinates.chunks import CHUNK_COORDINATES, Integers, compute_chunk_sizes, find_chunk_bounds

FULL, BITMAP, RICE = 0, 1, 2
"""Form numbers. `RICE + k` is Golomb-Rice coding with parameter k."""

MAX_K = 15
"""The largest Rice parameter. Gaps are below 2**16, so a larger k never gives a shorter encoding."""

NOT_CANONICAL = "the positions do not use their canonical (shortest) encoding"

Bytes = npt.NDArray[np.uint8]
Positions = npt.NDArray[np.uint16]


class MalformedSection(Exception):
    """The bytes of a chunk are invalid. The message equals that of the compiled decoder."""


# ---- all chunks ------------------------------------------------------------------------------------------------------


def encode_positions(
    indices: Integers, num_coordinates: int, forms: Bytes, num_sent: Integers, num_bytes: Integers, positions: Bytes
) -> int:
    """Encode the parameter `indices` of the sent values, and write the bytes of all chunks to `positions`.

    `num_coordinates` is the total number of parameters. `forms`, `num_sent` and `num_bytes` [C] receive each chunk's
    form, its number of sent values and the size of its encoded positions.

    Returns:
        The number of position bytes written, or -1 if the indices are out of range or not strictly ascending.
    """
    if len(indices) and (indices[0] < 0 or indices[-1] >= num_coordinates or (np.diff(indices) <= 0).any()):
        return -1
    bounds = find_chunk_bounds(indices, num_coordinates)
    offset = 0
    for chunk, size in enumerate(compute_chunk_sizes(num_coordinates)):
        local = indices[bounds[chunk] : bounds[chunk + 1]] - chunk * CHUNK_COORDINATES
        form, data = encode_chunk(local, int(size))
        forms[chunk] = form
        num_sent[chunk] = len(local)
        num_bytes[chunk] = len(data)
        positions[offset : offset + len(data)] = data
        offset += len(data)
    return offset


# ---- one chunk -------------------------------------------------------------------------------------------------------


def encode_chunk(positions: Integers, size: int) -> tuple[int, Bytes]:
    """Return the form and bytes of the shortest encoding of one chunk's ascending `positions`.

    `size` is the number of parameters in the chunk. If two forms are equally short, the lower form number is used.
    """
    if len(positions) == size:
        return FULL, np.empty(0, np.uint8)
    gaps = np.diff(positions, prepend=-1) - 1
    num_bits = [len(gaps) * (k + 1) + int((gaps >> k).sum()) for k in range(MAX_K + 1)]
    sizes = [-(-bits // 8) for bits in (size, *num_bits)]
    form = BITMAP + sizes.index(min(sizes))
    if form == BITMAP:
        bits = np.zeros(size, np.uint8)
        bits[positions] = 1
    else:
        bits = _encode_rice(gaps, form - RICE, num_bits[form - RICE])
    return form, np.packbits(bits, bitorder="little")


def _encode_rice(gaps: Integers, k: int, num_bits: int) -> Bytes:
    bits = np.zeros(num_bits, np.uint8)
    bits[: len(gaps) * k] = ((gaps[:, None] >> np.arange(k)) & 1).reshape(-1)
    bits[len(gaps) * k + np.cumsum((gaps >> k) + 1) - 1] = 1
    return bits


def decode_chunk(form: int, data: Bytes, count: int, size: int) -> Integers:
    """Decode `count` ascending positions in `range(size)`.

    Time and memory grow with `len(data)` and `size`, so the caller must limit both for untrusted input. This function
    does not check that the form is the shortest one or that the unused bits of the last byte are zero.

    Raises:
        MalformedSection: If `data` does not encode `count` positions in range.
    """
    if form == FULL:
        positions = np.arange(size)
    elif form == BITMAP:
        positions = np.flatnonzero(np.unpackbits(data, bitorder="little"))
    else:
        positions = _decode_rice(data, count, form - RICE)
    if len(positions) != count:
        raise MalformedSection(f"expected {count} positions in {len(data)} bytes, got {len(positions)}")
    if count and positions[-1] >= size:
        raise MalformedSection(f"expected positions below {size}, got {positions[-1]}")
    return positions.astype(np.int64, copy=False)


def _decode_rice(data: Bytes, count: int, k: int) -> Integers:
    bits = np.unpackbits(data, bitorder="little")
    ends = np.flatnonzero(bits[count * k :])
    if len(ends) != count:
        raise MalformedSection(f"expected {count} Golomb-Rice gaps in {len(data)} bytes, got {len(ends)}")
    high = np.diff(ends, prepend=-1) - 1
    low = bits[: count * k].reshape(count, k) @ (1 << np.arange(k))
    return np.cumsum((high << k) + low + 1) - 1
