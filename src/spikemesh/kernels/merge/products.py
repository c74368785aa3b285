"""Add low-rank products, such as LoRA adapters, to a matrix. Each element is summed exactly and rounded only once.

The matrix is processed in *tiles*, which are slices of consecutive elements in row-major order. The compiled kernel and
the NumPy fallback in `products_reference` write identical bytes.

Shapes, also used as name suffixes: M rows, N columns, K rank-one terms (the total rank of all adapters).
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.dispatch import native
from spikemesh.kernels.merge.dtypes import DType
from spikemesh.kernels.merge.upcast import FloatArray

Bytes = npt.NDArray[np.uint8]

MAX_INTEGER = 1 << 28
"""Limit on the divisor and on the magnitude of each term's weight."""


@dataclass(frozen=True, kw_only=True)
class LowRankFactors:
    """The low-rank update `(left_MK * weights_K * scales_K / divisor) @ right_KN` of a matrix [M, N].

    Each rank-one term has two coefficients. `weights_K / divisor` is the merge weight of the term's adapter, as an
    exact fraction. `scales_K` is the adapter's own scaling, such as LoRA's alpha / rank.

    `left_MK` and `right_KN` must be finite, C-contiguous and of the same dtype (float32 or float64).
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
    """Statistics of an updated tile. Each `first_*` field holds an index into the tile, or -1 if there is none."""

    nonzero: int
    """Number of nonzero results."""
    exact_fallbacks: int
    """Number of results that needed slow exact arithmetic, because double precision left their rounding in doubt."""
    first_nonfinite: int
    """First NaN or infinite element of the original tile. The results for such elements are undefined."""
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

    Each result is the exact sum, rounded once to nearest even. Where the update is exactly zero and `out_dtype` equals
    `dtype`, the element is copied bit for bit, so -0 stays -0. Every other zero result is written as +0.

    Args:
        base: Raw bytes of the tile before the update.
        factors: The update of the whole matrix.
        dtype: Float dtype of `base` and `predicted`.
        start: Row-major index of the tile's first element.
        out: Raw output bytes.
        out_dtype: Float dtype of `out`.
        predicted: If given, receives `out` minus the update, which is what undoing the merge would produce. Because of
            rounding, that difference is not always equal to `base`.

    Raises:
        ValueError: If the sizes do not match or the weights or divisor are out of range.
    """
    backend = native
    kernel = backend.add_products_f32 if factors.left_MK.dtype == np.float32 else backend.add_products_f64
    num_columns = factors.right_KN.shape[1]
    matrices = factors.left_MK.reshape(-1), factors.right_KN.reshape(-1), factors.right_max_K
    scaling = factors.weights_K, factors.scales_K, factors.divisor
    stats = kernel(
        base, dtype.float_code, start, num_columns, *matrices, *scaling, out, out_dtype.float_code, predicted
    )
    return ProductStats(*stats)
