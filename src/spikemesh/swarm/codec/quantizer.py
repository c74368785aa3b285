"""Top-k sparsification and 4-bit block quantization, with which a worker compresses its weight changes into a delta.

`TiledTopK` selects the values to send, and `quantize` rounds them. Within each chunk, the selected values are split
into groups of up to 64.

Each value is approximated by the integer `level * scale`, called a *fixed-point value*. That integer counts multiples
of the *fixed-point step*, which is `2**fixed_point_exponent`.

- The *level* is one of the 16 integers of a *codebook*. Each value stores a 4-bit *code* that selects its level.
- The *scale* is shared by a group and stored in one byte. The byte's upper five bits are an exponent `e`, and its lower
  three bits are a mantissa `m`. The scale is `(8 + m) * 2**e`.

All rounding happens here, on the sender's side. Receivers only add integers, so merging is exact. The rounding error
is left to the sender, which can include it in its next update.

Shape letters: A is the number of coordinates, K the number of sent values, C the number of chunks, and G the number of
scale groups.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.delta import delta as kernels
from spikemesh.kernels.delta.codes import SCALE_UNITS, decode_fixed_point
from spikemesh.swarm.crdt import FIXED_POINT_BITS

MAX_LEVEL = 127
NUM_CODES = 16


@dataclass(frozen=True)
class Codebook:
    """The 16 values that a 4-bit code can represent.

    Attributes:
        name: Identifies the codebook in the header of an encoded update.
        levels: Strictly ascending integers. A code is an index into them.
    """

    name: str
    levels: tuple[int, ...]

    def __post_init__(self) -> None:
        if len(self.levels) != NUM_CODES or list(self.levels) != sorted(set(self.levels)):
            raise ValueError(f"a codebook needs {NUM_CODES} strictly ascending levels, got {self.levels}")
        if max(map(abs, self.levels)) > MAX_LEVEL:
            raise ValueError(f"codebook levels must be in -{MAX_LEVEL}..{MAX_LEVEL}, got {self.levels}")

    @cached_property
    def level_array(self) -> npt.NDArray[np.int32]:
        return np.array(self.levels, np.int32)

    @cached_property
    def nearest_codes(self) -> npt.NDArray[np.uint8]:
        """A lookup table that rounds `value / scale` to the code of the nearest level.

        It has one entry for each interval of width 0.5 from -128 to 128. The midpoint between two integer levels is a
        multiple of 0.5, so all numbers inside one interval have the same nearest level.
        """
        interval_centers = (np.arange(512) - 255.5) / 2
        distances = np.abs(interval_centers[:, None] - self.level_array)
        codes: npt.NDArray[np.uint8] = distances.argmin(1).astype(np.uint8)
        return codes


DENSE = Codebook("dense", (-127, -96, -75, -58, -44, -31, -20, -10, 0, 11, 22, 35, 50, 67, 88, 120))
"""The codebook for updates that send every coordinate, fitted by `tests/swarm/codec/fit_codebooks.py` (Lloyd-Max
method)."""

TOP_K = Codebook("topk", (-127, -103, -86, -73, -63, -53, -43, -31, 31, 43, 53, 63, 73, 86, 103, 127))
"""The codebook for top-k updates, fitted like `DENSE`. It has no levels near zero, as top-k sends no small values."""

CODEBOOKS = {codebook.name: codebook for codebook in (DENSE, TOP_K)}

NOT_FINITE = "the update must be finite, but contains infinity or NaN. Training has diverged. Discard this update."


class TiledTopK:
    """Selects the largest magnitudes of a vector that is read one tile at a time, in two passes.

    Call `count` on each tile, and then `select` on each tile in the same order. In all, `ceil(density * A)` values are
    selected. The first pass builds a histogram of the magnitudes, whose bins are less than 1 % wide. The second
    selects all values above the *threshold bin*, in which the cutoff falls. Of the values in that bin (*tied* values),
    each tile selects the same fraction, largest first. A vector of one tile thus gets exactly its largest values.
    Among equal values, the lower index wins.
    """

    def __init__(self, density: float) -> None:
        self._density = density
        self._histogram = np.zeros(kernels.NUM_BINS, np.int64)
        self._num_tied_so_far = 0

    def count(self, values: npt.NDArray[np.float32]) -> None:
        self._histogram += kernels.count_magnitudes(values)

    def select(self, values: npt.NDArray[np.float32]) -> npt.NDArray[np.int64]:
        """Return the ascending indices of this tile's selected values. Raise `ValueError` if one is not finite."""
        threshold, tied_share = self._threshold
        histogram = kernels.count_magnitudes(values)
        # Round the running total instead of each tile's share, so that rounding errors do not add up.
        num_taken = math.floor(tied_share * self._num_tied_so_far)
        self._num_tied_so_far += int(histogram[threshold])
        num_tied = math.floor(tied_share * self._num_tied_so_far) - num_taken
        num_above = int(histogram[threshold + 1 :].sum())
        indices = kernels.select_largest(values, num_above + num_tied)
        if indices is None:
            raise ValueError(NOT_FINITE)
        return indices

    @cached_property
    def _threshold(self) -> tuple[int, Fraction]:
        """The lowest bin with a selected value, and the fraction of its values that are selected."""
        num_at_least = np.cumsum(self._histogram[::-1])[::-1]
        num_selected = math.ceil(self._density * int(num_at_least[0]))
        threshold = int(np.count_nonzero(num_at_least >= num_selected)) - 1
        num_excess = int(num_at_least[threshold]) - num_selected
        num_tied = int(self._histogram[threshold])
        return threshold, 1 - Fraction(num_excess, num_tied)


def quantize(
    values: npt.NDArray[np.float32], num_sent: npt.NDArray[np.int64], codebook: Codebook, fixed_point_exponent: int
) -> tuple[npt.NDArray[np.uint8], npt.NDArray[np.uint8]]:
    """Quantize values to 4-bit codes with one scale per group, minimizing the error.

    If a group's values are too small even for the smallest scale, they round to zero with `DENSE`. `TOP_K` has no zero
    level, so it rounds such values to the level -31 or 31.

    Args:
        values: The values to send [K], in coordinate order.
        num_sent: The number of these values in each chunk [C].
        codebook: The levels to round to.
        fixed_point_exponent: Base-2 logarithm of the fixed-point step.

    Returns:
        The codes [K], each in 0..15, and the scale bytes [G].

    Raises:
        ValueError: If a value is not finite or is too large to represent.
    """
    if values.ndim != 1:
        raise ValueError(f"expected values [K], got shape {values.shape}")
    if not bool(np.isfinite(values).all()):
        raise ValueError(NOT_FINITE)
    encoded = kernels.quantize(values, num_sent, codebook.level_array, codebook.nearest_codes, -fixed_point_exponent)
    if encoded is None:
        largest_level = min(-codebook.levels[0], codebook.levels[-1])
        largest = math.ldexp(largest_level * int(SCALE_UNITS[-1]), fixed_point_exponent)
        raise ValueError(
            f"the update contains {np.abs(values).max():g}, but a fixed-point step of 2**{fixed_point_exponent} can "
            f"represent at most {largest:g}. Send smaller updates, or create a run with a larger fixed_point_exponent."
        )
    return encoded


def dequantize(
    codes: npt.NDArray[np.uint8],
    scales: npt.NDArray[np.uint8],
    num_sent: npt.NDArray[np.int64],
    codebook: Codebook,
    fixed_point_exponent: int,
) -> npt.NDArray[np.float32]:
    """Convert the codes and scales from `quantize` back to float32 values [K].

    The conversion is exact, because a fixed-point value has at most 11 significant bits: 7 from the level, and 4
    from the scale.
    """
    values = decode_fixed_point(codes, scales, codebook.level_array, num_sent)
    return np.ldexp(values.astype(np.float32), fixed_point_exponent)


# The accumulator's bound on overflow assumes that even the largest level times the largest scale is this small.
assert MAX_LEVEL * int(SCALE_UNITS[-1]) < 1 << FIXED_POINT_BITS
