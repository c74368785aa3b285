"""NumPy reference implementation of `products.add_products`, which adds a low-rank (LoRA) update to a matrix.

It writes the same bytes as the compiled kernel: each element is the exact sum, rounded once. One call updates one
*tile*, which is a slice of consecutive matrix elements in row-major order.

The update is first computed as a matrix product in double precision. Such a product has an error bound that holds for
any summation order (Higham 2002, section 3.1), so the exact sum lies in a known interval. If both ends of the interval
round to the same value, so does the exact sum. Elements for which the ends round differently are recomputed one at a
time with `Fraction`.

Shapes, also used as name suffixes: M rows, N columns, K rank-one terms, A elements of the tile.
"""

from __future__ import annotations

from dataclasses import dataclass
from fractions import Fraction
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.kernels.merge.combine_reference import (
    NONE,
    Bytes,
    Doubles,
    Format,
    _find_first,
    _get_format,
    _require,
    _round_to_odd,
    decode,
    encode,
    round_to,
)

MAX_INTEGER = 1 << 28
SMALLEST_TERM = 2.0**-500
"""Terms below this magnitude could underflow and invalidate the error bound, so their rows are computed exactly."""
LARGEST_BOUND = 2.0**1000
"""Error bounds above this value are too close to overflow to be trusted, so their elements are computed exactly."""


@dataclass(frozen=True, kw_only=True)
class Terms:
    """The update `(left_MK * weights * scales / divisor) @ right_KN`, restricted to the rows that the tile touches."""

    left_MK: npt.NDArray[Any]
    right_KN: npt.NDArray[Any]
    weights: list[int]
    scales: list[float]
    divisor: int

    def compute_exactly(self, index: int) -> Fraction:
        """Return the exact update of one element. `index` is its row-major index in `left_MK @ right_KN`."""
        row, column = divmod(index, self.right_KN.shape[1])
        lefts, rights = self.left_MK[row].tolist(), self.right_KN[:, column].tolist()
        terms = zip(self.weights, self.scales, lefts, rights, strict=True)
        return sum((w * Fraction(s) * Fraction(x) * Fraction(y) for w, s, x, y in terms), Fraction()) / self.divisor


@dataclass(frozen=True, kw_only=True)
class Update:
    """The update in double precision, with error bounds. Where a bound is 0, the update is exactly zero."""

    terms: Terms
    first_column: int
    """Column of the tile's first element. A tile can start in the middle of a row."""
    values_A: Doubles
    bounds_A: Doubles


def _compute_update(terms: Terms, right_max_K: Doubles, start: int, size: int) -> Update:
    """Compute the update of the `size` matrix elements that begin at the row-major index `start`.

    `right_max_K` is the largest magnitude in each row of `terms.right_KN`.
    """
    columns = terms.right_KN.shape[1]
    coefficients = np.array(terms.weights, np.float64) * np.array(terms.scales, np.float64) / terms.divisor
    first_column = start % columns
    with np.errstate(over="ignore", invalid="ignore", under="ignore"):
        left_MK = coefficients * terms.left_MK.astype(np.float64)
        max_terms_MK = np.abs(left_MK) * right_max_K
        contributes_MK = (terms.left_MK != 0) & (coefficients != 0) & (right_max_K != 0)
        is_tiny_M = (contributes_MK & ((np.abs(left_MK) < SMALLEST_TERM) | (max_terms_MK < SMALLEST_TERM))).any(axis=1)
        max_sum_M = max_terms_MK.sum(axis=1)
        relative_error = (len(terms.weights) + 10) * 2.0**-52
        bounds_M = np.where(is_tiny_M, np.inf, np.where(max_sum_M == 0, 0.0, max_sum_M * relative_error + 2.0**-1000))
        values = (left_MK @ terms.right_KN.astype(np.float64)).reshape(-1)
    return Update(
        terms=terms,
        first_column=first_column,
        values_A=values[first_column : first_column + size],
        bounds_A=np.repeat(bounds_M, columns)[first_column : first_column + size],
    )


def _apply_update(
    base: Bytes, in_format: Format, out_format: Format, update: Update, sign: int
) -> tuple[Bytes, Doubles, int]:
    """Round `base + sign * update` to `out_format`.

    Returns:
        The results as raw bytes, the same results as doubles, and the number of elements that were recomputed with
        `Fraction`.
    """
    base_A = decode(base, in_format)
    width, is_unchanged_A = out_format.size_bytes, update.bounds_A == 0
    with np.errstate(over="ignore", invalid="ignore"):
        approx_A = base_A + sign * update.values_A
        bounds_A = np.where(is_unchanged_A, 0.0, update.bounds_A + np.abs(approx_A) * 2.0**-51)
        approx_A = np.where(is_unchanged_A, base_A, approx_A)
        low_A, high_A = round_to(approx_A - bounds_A, out_format), round_to(approx_A + bounds_A, out_format)
    is_certain_A = (low_A == high_A) & (bounds_A <= LARGEST_BOUND)
    uncertain = np.flatnonzero(~is_certain_A & np.isfinite(base_A)).tolist()
    for index in uncertain:
        increment = sign * update.terms.compute_exactly(update.first_column + index)
        is_unchanged_A[index] = increment == 0
        high_A[index] = float(
            round_to(np.array([_round_to_odd(Fraction(float(base_A[index])) + increment, out_format)]), out_format)[0]
        )
    data = encode(high_A, out_format).reshape(-1, width).copy()
    data[~(np.abs(high_A) <= out_format.largest)] = 0xFF
    if in_format is out_format:
        keep_bits_A = is_unchanged_A & np.isfinite(base_A)
        data[keep_bits_A] = base.reshape(-1, width)[keep_bits_A]
    return data.reshape(-1), high_A, len(uncertain)


def _add_products(
    factor_dtype: type,
    base: Bytes,
    dtype: int,
    start: int,
    columns: int,
    left: npt.NDArray[Any],
    right: npt.NDArray[Any],
    right_max: Doubles,
    weights: npt.NDArray[np.int64],
    scales: Doubles,
    divisor: int,
    out: Bytes,
    out_dtype: int,
    predicted: Bytes | None,
) -> tuple[int, int, int, int]:
    in_format, out_format = _get_format(dtype, "unknown dtype"), _get_format(out_dtype, "unknown dtype")
    _require(left.dtype == factor_dtype and right.dtype == factor_dtype, "expected both factors to have the same dtype")
    _require(out.size % out_format.size_bytes == 0, "the size of `out` is not a multiple of its dtype size")
    size, num_terms = out.size // out_format.size_bytes, weights.size
    _require(base.size == size * in_format.size_bytes, "expected `base` to have as many elements as `out`")
    _require(predicted is None or predicted.size == base.size, "expected `predicted` to have the size of `base`")
    _require(columns > 0 and start >= 0, "expected start >= 0 and at least one column")
    _require(scales.size == num_terms and right_max.size == num_terms, "expected one scale per term")
    _require(right.size == num_terms * columns, "expected a right factor of shape [terms, columns]")
    rows = -(-(start + size) // columns) if num_terms == 0 else left.size // num_terms
    _require(
        left.size == rows * num_terms and rows * columns >= start + size,
        "expected a left factor [rows, terms] that covers the tile",
    )
    _require(0 < divisor <= MAX_INTEGER, "expected a divisor between 1 and 2**28")
    _require(all(abs(weight) <= MAX_INTEGER for weight in weights.tolist()), "expected |weight| <= 2**28")
    if size == 0:
        return 0, 0, NONE, NONE
    row_range = slice(start // columns, -(-(start + size) // columns))
    left_MK, right_KN = left.reshape(rows, num_terms)[row_range], right.reshape(num_terms, columns)
    terms = Terms(left_MK=left_MK, right_KN=right_KN, weights=weights.tolist(), scales=scales.tolist(), divisor=divisor)
    update = _compute_update(terms, right_max, start, size)
    data, rounded_A, exact_fallbacks = _apply_update(base, in_format, out_format, update, 1)
    out[:] = data
    if predicted is not None:
        predicted[:] = _apply_update(data, out_format, in_format, update, -1)[0]
    first_nonfinite = _find_first(~np.isfinite(decode(base, in_format)), 0, NONE)
    first_overflow = _find_first(~(np.abs(rounded_A) <= out_format.largest), 0, NONE)
    return int(np.count_nonzero(rounded_A)), exact_fallbacks, first_nonfinite, first_overflow


def add_products_f32(*args: Any) -> tuple[int, int, int, int]:
    """Run `add_products` with float32 factors, and return the fields of `ProductStats` in order."""
    return _add_products(np.float32, *args)


def add_products_f64(*args: Any) -> tuple[int, int, int, int]:
    """Run `add_products` with float64 factors, and return the fields of `ProductStats` in order."""
    return _add_products(np.float64, *args)
