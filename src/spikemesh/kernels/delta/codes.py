"""Convert the 4-bit codes and scale bytes of a delta to integers.

A delta has values for only some parameters of each chunk. These are its *sent* values. The sent values of a chunk are
split into *groups* of up to 64.

Each sent value is the integer `level * unit`. The value's 4-bit code selects the *level* from a codebook of 16
integers. Each group has one *scale byte*, which encodes the *unit* of the group's values. A sent value is a fixed-point
number: the actual weight change is the value times a small constant, the *fixed-point step*. Using integers lets deltas
be summed without rounding.

Shapes: C chunks, K sent values, G groups.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.utils.coordinates.chunks import Integers

Bytes = npt.NDArray[np.uint8]

GROUP_VALUES = 64
"""Number of sent values that share a scale byte. The last group of a chunk may be smaller."""

MAX_SCALE = (16 << 3) | 7
"""The largest valid scale byte.

The high five bits of a scale byte are an exponent e, and the low three are a mantissa m. They encode the unit (8 + m) *
2**e. Since |level| < 2**7 and e <= 16, every sent value is below 2**27 in magnitude.
"""

SCALE_UNITS: npt.NDArray[np.int32] = np.array([(8 + (b & 7)) << (b >> 3) for b in range(MAX_SCALE + 1)], np.int32)
"""The unit encoded by each scale byte, in ascending order."""

Levels = npt.NDArray[np.int32]
"""A codebook: the level of each of the 16 codes, in ascending order."""


def num_groups(num_sent: Integers) -> Integers:
    """Return the number of groups in each chunk [C], given the number of sent values in each chunk [C]."""
    groups: Integers = -(-num_sent // GROUP_VALUES)
    return groups


def group_sizes(num_sent: Integers) -> Integers:
    """Return the number of sent values in each group [G]."""
    groups = num_groups(num_sent)
    sizes = np.full(int(groups.sum()), GROUP_VALUES, np.int64)
    nonempty = groups > 0
    last_groups = np.cumsum(groups) - 1  # Only the last group of a chunk can be smaller.
    last_sizes = num_sent - (groups - 1) * GROUP_VALUES
    sizes[last_groups[nonempty]] = last_sizes[nonempty]
    return sizes


def pack_codes(codes: Bytes) -> Bytes:
    """Pack two codes per byte, low nibble first. An odd number of codes is padded with a zero."""
    packed = codes[::2].copy()
    packed[: len(codes) // 2] |= codes[1::2] << np.uint8(4)
    return packed


def unpack_codes(packed: Bytes, num_sent: int) -> Bytes:
    """Unpack the first `num_sent` codes from the output of `pack_codes`."""
    codes = np.empty((len(packed), 2), np.uint8)
    codes[:, 0] = packed & 15
    codes[:, 1] = packed >> 4
    return codes.reshape(-1)[:num_sent]


def decode_fixed_point(codes: Bytes, scales: Bytes, levels: Levels, num_sent: Integers) -> npt.NDArray[np.int32]:
    """Decode quantized values to integer multiples of the fixed-point step.

    Args:
        codes: Unpacked 4-bit codes [K].
        scales: Scale bytes [G].
        levels: Codebook [16].
        num_sent: Number of sent values in each chunk [C].

    Returns:
        The fixed-point values [K], each below 2**27 in magnitude.

    Raises:
        ValueError: If the number of codes or scales does not match `num_sent`.
    """
    sizes = group_sizes(num_sent)
    if scales.shape != sizes.shape or len(codes) != sizes.sum():
        raise ValueError(f"expected {sizes.sum()} codes and {len(sizes)} scales, got {len(codes)} and {len(scales)}")
    product: npt.NDArray[np.int32] = levels[codes]
    product *= np.repeat(SCALE_UNITS[scales], sizes)
    return product
