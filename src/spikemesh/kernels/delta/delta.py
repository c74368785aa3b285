"""Select, quantize, encode and sum the values of a delta.

A delta has values for only some coordinates. These are its *sent* values, and a *position* is the index of a sent value
within its chunk.

Each sent value is the integer `level * unit`. The value's 4-bit *code* selects the level from a codebook. The sent
values of a chunk are split into *groups* of up to 64, and each group has one *scale byte* that encodes its unit (see
`codes`).

An encoded delta has one *section* per chunk, which holds that chunk's codes, positions and scale bytes. There are
several ways to encode the positions (see `cpp/delta/positions.cpp`). Only the shortest encoding is valid, and it is
called *canonical*.

`swarm/codec` builds a delta with `select_largest`, `quantize` and `encode_positions`, and checks a received one with
`decode_sections`. `accumulate` adds it to the accumulator, which is one int64 array per chunk. `swarm/codec/chunks.py`
calls the two kernels that compress those arrays.

Shapes: A coordinates, K sent values, C chunks, G groups.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from spikemesh.errors import InvalidData
from spikemesh.kernels.delta.codes import Bytes, Levels, num_groups
from spikemesh.kernels.dispatch import native
from spikemesh.utils.coordinates.chunks import Integers, compute_chunk_sizes, count_chunks

Floats = npt.NDArray[np.float32]
Positions = npt.NDArray[np.uint16]

NUM_FORMS = 18
"""Number of position encodings: none, a bitmap, and 16 Golomb-Rice codes. It must match `kNumForms` in `delta.hpp`."""

NUM_BINS = 1 << 15
"""A magnitude's bin is its 8 exponent bits and its first 7 mantissa bits. It must match `kNumBins` in `delta.hpp`."""

MAX_SHIFT = 400
"""`quantize` clamps `shift` to plus or minus this value.

Clamping does not change the result. Multiplying by 2**400 already makes every nonzero float32 overflow, and multiplying
by 2**-400 already rounds every float32 to zero.
"""


@dataclass(frozen=True, eq=False)
class EncodedPositions:
    """The encoded positions of a delta. `forms`, `num_sent` and `num_bytes` together are called its *chunk table*.

    Attributes:
        forms: Position encoding used by each chunk [C].
        num_sent: Number of sent values in each chunk [C].
        num_bytes: Size in bytes of each chunk's encoded positions [C].
        data: The encoded positions of all chunks, concatenated.
    """

    forms: Bytes
    num_sent: Integers
    num_bytes: Integers
    data: Bytes


def count_magnitudes(values: Floats) -> Integers:
    """Return a histogram [NUM_BINS] of the magnitudes of `values` [A], whose bins are in ascending order."""
    histogram = np.zeros(NUM_BINS, np.int64)
    native.count_magnitudes(np.ascontiguousarray(values, np.float32), histogram)
    return histogram


def sum_squares(values: Floats) -> float:
    """Return the sum of the squares of `values` [A], computed in float64."""
    return float(native.sum_squares(np.ascontiguousarray(values, np.float32)))


def select_largest(values: Floats, num_sent: int) -> Integers | None:
    """Select the `num_sent` entries of `values` [A] with the largest magnitudes.

    Returns:
        Their coordinates [K] in ascending order, or None if any value is not finite. Ties go to the lower coordinate.
    """
    values = np.ascontiguousarray(values, np.float32)
    indices = np.empty(num_sent, np.int64)
    finite = not num_sent or native.select_largest(values, indices)
    return indices if finite else None


def quantize(
    values: Floats, num_sent: Integers, levels: Levels, nearest: Bytes, shift: int
) -> tuple[Bytes, Bytes] | None:
    """Quantize `values * 2**shift` to 4-bit codes with one scale byte per group.

    Args:
        values: Finite values [K].
        num_sent: Number of values in each chunk [C].
        levels: Ascending codebook [16].
        nearest: Lookup table [512] of the code with the nearest level. A scaled value of `x * unit` gets the code
            `nearest[floor(2 * x) + 256]`.
        shift: The values are multiplied by `2**shift` first, so that integers can approximate them.

    Returns:
        The codes [K] and scale bytes [G], or None if a value is too large to represent even with the largest unit.
    """
    values = np.ascontiguousarray(values, np.float32)
    groups = num_groups(num_sent)
    codes = np.empty(len(values), np.uint8)
    scales = np.empty(int(groups.sum()), np.uint8)
    shift = max(-MAX_SHIFT, min(shift, MAX_SHIFT))
    value_start = group_start = 0
    for num_values, chunk_groups in zip(num_sent.tolist(), groups.tolist(), strict=True):
        part = slice(value_start, value_start + num_values)
        group_part = slice(group_start, group_start + chunk_groups)
        if not native.quantize(values[part], levels, nearest, shift, codes[part], scales[group_part]):
            return None
        value_start = part.stop
        group_start = group_part.stop
    return codes, scales


def encode_positions(indices: Integers, num_coordinates: int) -> EncodedPositions:
    """Encode the coordinates `indices` [K] in their canonical (shortest) form.

    Raises:
        ValueError: If the indices are not strictly ascending or not in `range(num_coordinates)`.
    """
    chunk_count = count_chunks(num_coordinates)
    # The shortest encoding is no longer than a bitmap, or than 17 bits per index plus a byte of padding per chunk.
    capacity = min(-(-num_coordinates // 8), 17 * len(indices) // 8 + chunk_count)
    table = np.empty(chunk_count, np.uint8), np.empty(chunk_count, np.int64), np.empty(chunk_count, np.int64)
    data = np.empty(capacity, np.uint8)
    num_bytes = native.encode_positions(np.ascontiguousarray(indices), num_coordinates, *table, data)
    if num_bytes < 0:
        raise ValueError(f"indices must be strictly ascending and in 0..{num_coordinates - 1}")
    return EncodedPositions(*table, data[:num_bytes])


def decode_sections(
    forms: Bytes, num_sent: Integers, num_bytes: Integers, sections: Bytes, num_coordinates: int
) -> Positions:
    """Validate the sections of a delta and decode the positions of its sent values.

    The caller must first check that the entries of `forms`, `num_sent` and `num_bytes` (see `EncodedPositions`) are in
    range, and that the section sizes they imply add up to the size of `sections`.

    Returns:
        The position of each sent value within its chunk. Chunks that send every value are omitted.

    Raises:
        InvalidData: If a section is malformed or not canonical. The message names the chunk and its defect.
    """
    positions = np.empty(int(num_sent[num_sent != compute_chunk_sizes(num_coordinates)].sum()), np.uint16)
    try:
        native.decode_sections(forms, num_sent, num_bytes, sections, num_coordinates, positions)
    except native.MalformedSection as error:
        raise InvalidData(str(error)) from None
    return positions


def accumulate(
    num_sent: Integers,
    num_bytes: Integers,
    num_coordinates: int,
    positions: Positions,
    sections: Bytes,
    levels: Levels,
    weight: int,
    before: Sequence[Integers],
    after: Sequence[npt.NDArray[np.int64]],
) -> None:
    """Add a delta to accumulators: `after = before + weight * level * unit` at each sent value, without rounding.

    Args:
        num_sent: Number of sent values in each chunk [C].
        num_bytes: Size of each chunk's encoded positions [C].
        num_coordinates: Length of the flat parameter vector.
        positions: Output of `decode_sections`.
        sections: The sections of all chunks, concatenated.
        levels: Codebook [16].
        weight: Integer factor by which the delta is multiplied.
        before: One int64 accumulator array per chunk with `num_sent > 0`, in chunk order.
        after: One output array for each array in `before`. To update in place, pass the same arrays as in `before`.

    Raises:
        ValueError: If the arguments are inconsistent. The contents of `after` are then undefined.
    """
    arguments = num_sent, num_bytes, num_coordinates, positions, sections, levels, weight, before, after
    if not native.accumulate(*arguments):
        raise ValueError("positions must be strictly ascending within each chunk, and scales must be in range")
