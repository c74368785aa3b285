"""Merge (`combine`) or inspect (`scan`) one tile of a tensor.

A *tile* is a run of consecutive elements, passed as raw bytes, and a *coordinate* is an index into it. The compiled
kernels and `combine_reference` give identical results.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import implementation
from spikemesh.kernels.merge.dtypes import DType

Bytes = npt.NDArray[np.uint8]

MAX_INPUTS = 256
MAX_WEIGHT = 1 << 28
"""Limit on the sum of all weights and the divisor. It keeps `weight * float32` exact in a double."""


class Method(IntEnum):
    """A way to merge the values that several inputs have at one coordinate.

    With a base, every method operates on the differences from the base. An input is *active* at a coordinate if its
    value differs from the base (zero by default) or the mask is set there. A coordinate with no active input keeps the
    base value.
    """

    ACTIVE_MEAN = 0
    """Weighted mean of the active inputs, so inactive inputs do not dilute the result."""
    MEAN = 1
    """Weighted mean of all inputs, including zeros."""
    SUM = 2
    """Weighted sum. With a base, this is task arithmetic (Ilharco et al. 2023)."""
    TRIMMED_MEAN = 3
    """Active mean without the lowest and highest quarter of the values (Yin et al. 2018).

    It drops at least one value from each end if three or more inputs are active, and none otherwise.
    """
    SIGN_ELECT = 4
    """Mean of the active inputs that have the same sign as their weighted sum (TIES, Yadav et al. 2023)."""
    MAX_MAGNITUDE = 5
    """The active value furthest from the base. Ties go to the larger value, and weights are ignored."""


@dataclass(frozen=True)
class CombineStats:
    """Statistics of a merged tile. Coordinates are relative to the start of the tile, and -1 means none."""

    active: int
    """Number of coordinates with at least one active input."""
    nonzero: int
    """Number of nonzero results."""
    underflowed: int
    """Number of nonzero results that were rounded to zero in the output dtype."""
    first_overflow: int
    """First coordinate whose result is outside the range of the output dtype."""
    first_nonfinite: tuple[int, ...]
    """First NaN or infinite coordinate of each input. Such coordinates are excluded from the fields above."""
    first_nonfinite_base: int
    """First NaN or infinite coordinate of the base."""


@dataclass(frozen=True)
class ScanResult:
    """Statistics of a tile. `smallest` and `largest` cover the finite values, and are 0 if there are none."""

    nonzero: int
    non_finite: int
    smallest: float
    largest: float


def combine(
    method: Method,
    inputs: Sequence[Bytes],
    *,
    dtype: DType,
    out: Bytes,
    out_dtype: DType,
    weights: Sequence[int],
    divisor: int = 1,
    base: Bytes | None = None,
    mask: npt.NDArray[Any] | None = None,
) -> CombineStats:
    """Merge the same tile of several tensors into `out`.

    Each result is the exact rational value, rounded once to nearest even. It does not depend on the order of the
    (input, weight) pairs. Zero is always written as +0.

    Args:
        method: How to merge the values at each coordinate.
        inputs: Raw bytes of the tile in each tensor.
        dtype: Float dtype of `inputs` and `base`.
        out: Raw output bytes, which must not overlap the other arrays.
        out_dtype: Float dtype of `out`.
        weights: One positive integer per input.
        divisor: Divides the result of `Method.SUM`. The other methods ignore it.
        base: Raw bytes of the tile in the base tensor.
        mask: One byte per coordinate. A nonzero byte makes every input active there.

    Returns:
        Statistics of the tile. `out` is undefined at coordinates that overflow or have a non-finite input.

    Raises:
        ValueError: If the sizes do not match or the weights are out of range.
    """
    active, nonzero, underflowed, first_overflow, first_nonfinite, first_nonfinite_base = _implementation().combine(
        int(method), list(inputs), list(weights), divisor, base, mask, dtype.float_code, out_dtype.float_code, out
    )
    return CombineStats(active, nonzero, underflowed, first_overflow, tuple(first_nonfinite), first_nonfinite_base)


def scan(data: Bytes, dtype: DType) -> ScanResult:
    """Count the nonzero and non-finite floats in the raw bytes `data`, and find the range of the finite ones."""
    return ScanResult(*_implementation().scan(data, dtype.float_code))


def _implementation() -> Any:
    return implementation("merge.combine_reference")
