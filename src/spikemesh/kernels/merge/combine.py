"""Merge (`combine`) or inspect (`scan`) one *tile* of a checkpoint tensor, which is a slice of its flattened elements.

`spikemesh.checkpoint` streams files through these C++ kernels as raw bytes. Here, a coordinate is an index into a tile,
and a weight is an input's integer merge coefficient. `methods` says which inputs take part at each coordinate.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import native
from spikemesh.kernels.merge.dtypes import DType
from spikemesh.kernels.merge.methods import Method

Bytes = npt.NDArray[np.uint8]

MAX_INPUTS = 256
MAX_WEIGHT = 1 << 28
"""Limit on `sum(weights) + divisor` in `combine`. It ensures that a weight times a float32 is exact in a double."""


@dataclass(frozen=True)
class CombineStats:
    """Statistics of a merged tile. Each `first_*` field holds an index into the tile, or -1 if there is none."""

    active: int
    """Number of coordinates with at least one active input."""
    nonzero: int
    """Number of nonzero results."""
    underflowed: int
    """Number of nonzero results that were rounded to zero in the output dtype."""
    first_overflow: int
    """First coordinate whose result is outside the range of the output dtype."""
    first_nonfinite: tuple[int, ...]
    """First NaN or infinite coordinate of each input. The statistics above leave out non-finite coordinates."""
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

    Each result is computed as an exact fraction and then rounded once, with ties to even. Results do not depend on the
    order of the (input, weight) pairs. Zero is always written as +0.

    Args:
        method: How to merge the values at each coordinate.
        inputs: Raw bytes of the tile in each tensor.
        dtype: Float dtype of `inputs` and `base`.
        out: Raw output bytes, which must not overlap the other arrays.
        out_dtype: Float dtype of `out`.
        weights: One positive integer per input.
        divisor: `Method.SUM` divides its weighted sum of differences by this. The other methods ignore it.
        base: Raw bytes of the tile in the base tensor.
        mask: One byte per coordinate. A nonzero byte makes every input active there.

    Returns:
        Statistics of the tile. `out` is undefined at coordinates that overflow or have a non-finite input.

    Raises:
        ValueError: If the sizes do not match or the weights are out of range.
    """
    active, nonzero, underflowed, first_overflow, first_nonfinite, first_nonfinite_base = native.combine(
        int(method), list(inputs), list(weights), divisor, base, mask, dtype.float_code, out_dtype.float_code, out
    )
    return CombineStats(active, nonzero, underflowed, first_overflow, tuple(first_nonfinite), first_nonfinite_base)


def scan(data: Bytes, dtype: DType) -> ScanResult:
    """Count the nonzero and non-finite floats in the raw bytes `data`, and find the range of the finite ones."""
    return ScanResult(*native.scan(data, dtype.float_code))
