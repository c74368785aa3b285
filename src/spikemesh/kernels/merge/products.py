"""Add low-rank products, such as LoRA adapters, to a matrix with a single rounding.

The matrix is processed in *tiles*, which are runs of consecutive elements in row-major order. The compiled kernel and
`products_reference` write identical bytes.

Shapes: M rows, N columns, K rank-one terms.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import implementation
from spikemesh.kernels.merge.dtypes import DType
from spikemesh.kernels.merge.upcast import FloatArray

Bytes = npt.NDArray[np.uint8]

MAX_INTEGER = 1 << 28
"""Limit on the divisor and on the magnitude of each term's weight."""


@dataclass(frozen=True, kw_only=True)
class LowRankFactors:
    """The low-rank update `(left_MK * weights_K * scales_K / divisor) @ right_KN` of a matrix [M, N].

    Both factors must be finite, C-contiguous and of the same dtype (float32 or float64).
    """

    left_MK: FloatArray
    right_KN: FloatArray
    weights_K: npt.NDArray[np.int64]
    scales_K: npt.NDArray[np.float64]
    divisor: int
    right_max_K: npt.NDArray[np.float64]
    """The largest magnitude in each row of `right_KN`, used to bound the rounding error."""


@dataclass(frozen=True)
class ProductStats:
    """Statistics of an updated tile. Indices are relative to the start of the tile, and -1 means none."""

    nonzero: int
    """Number of nonzero results."""
    exact_fallbacks: int
    """Number of results so close to a rounding boundary that they needed big integers. For diagnostics only."""
    first_nonfinite: int
    """First NaN or infinite element of the base. The results for such elements are undefined."""
    first_overflow: int
    """First result outside the range of the output dtype."""


def add_products(
    base: Bytes,
    factors: LowRankFactors,
    *,
    dtype: DType,
    start: int,
    out: Bytes,
    out_dtype: DType,
    predicted: Bytes | None = None,
) -> ProductStats:
    """Add a low-rank update to one tile of a matrix.

    Each result is the exact sum, rounded once to nearest even. If the update is exactly zero and the two dtypes are
    equal, the element keeps its bits, including the sign of a zero. Any other zero is written as +0.

    Args:
        base: Raw bytes of the tile.
        factors: The update of the whole matrix.
        dtype: Float dtype of `base` and `predicted`.
        start: Row-major index of the tile's first element.
        out: Raw output bytes.
        out_dtype: Float dtype of `out`.
        predicted: If given, receives the result of subtracting the update from `out` again. It can differ from `base`
            because of rounding.

    Raises:
        ValueError: If the sizes do not match or the weights or divisor are out of range.
    """
    backend = implementation("merge.products_reference")
    kernel = backend.add_products_f32 if factors.left_MK.dtype == np.float32 else backend.add_products_f64
    stats = kernel(
        base,
        dtype.float_code,
        start,
        factors.right_KN.shape[1],
        factors.left_MK.reshape(-1),
        factors.right_KN.reshape(-1),
        factors.right_max_K,
        factors.weights_K,
        factors.scales_K,
        factors.divisor,
        out,
        out_dtype.float_code,
        predicted,
    )
    return ProductStats(*stats)
