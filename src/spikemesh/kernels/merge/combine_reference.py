"""NumPy reference implementation of `combine`, which merges tensors elementwise, and of `scan`, which inspects one.

The results are identical to those of the compiled kernels: each merged element is the exact result, rounded once.

Inputs of float32 or a narrower dtype take a vectorized path. This path stores the weighted sum exactly, as a pair of
doubles (TwoSum, Knuth 1969). It then divides the sum in a way that preserves correct rounding (see
`_divide_for_rounding`). Float64 inputs, and sums that need more than two doubles, are computed one element at a time
with `Fraction`.

A *coordinate* is the index of a tensor element. A *weight* is an input's integer merge coefficient. The *base* is the
tensor that the inputs were fine-tuned from, or zero. An input is *active* at a coordinate if it differs from the base
there, or if the caller's `mask` is set there. `combine.Method` describes the merge methods.

Shapes, also used as name suffixes: I inputs, A coordinates.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from functools import cache

import numpy as np
import numpy.typing as npt

Bytes = npt.NDArray[np.uint8]
Doubles = npt.NDArray[np.float64]
Mask = npt.NDArray[np.bool_]

ACTIVE_MEAN, MEAN, SUM, TRIMMED_MEAN, SIGN_ELECT, MAX_MAGNITUDE = range(6)
"""These must match the values of `combine.Method`."""

NONE = -1
BLOCK_SIZE = 1 << 14
"""Coordinates processed at a time. This bounds memory use and keeps most data in cache."""


# ---- float formats ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Format:
    """A binary floating-point format. `precision` counts significand bits, including the implicit one."""

    name: str
    size_bytes: int
    precision: int
    min_exponent: int
    """Exponent of the smallest normal number."""
    largest: float


F64 = Format("F64", 8, 53, -1022, float.fromhex("0x1.fffffffffffffp1023"))
FORMATS = (
    F64,
    Format("F32", 4, 24, -126, float.fromhex("0x1.fffffep127")),
    Format("F16", 2, 11, -14, 65504.0),
    Format("BF16", 2, 8, -126, float.fromhex("0x1.fep127")),
    Format("F8_E4M3", 1, 4, -6, 448.0),
    Format("F8_E5M2", 1, 3, -14, 57344.0),
)
"""The float formats, indexed by `DType.code`."""


@cache
def _f8_table(format: Format) -> Doubles:
    """Return the value of each bit pattern of an 8-bit format. Patterns above the largest value are NaN."""
    fraction_bits = format.precision - 1
    exponents, fractions = np.divmod(np.arange(128), 1 << fraction_bits)
    significands = fractions + np.where(exponents > 0, 1 << fraction_bits, 0)
    values = np.ldexp(significands, np.maximum(exponents, 1) - 1 + format.min_exponent - fraction_bits)
    values[values > format.largest] = np.nan
    return np.concatenate([values, -values])


def decode(data: Bytes, format: Format) -> Doubles:
    """Decode raw little-endian bytes to doubles."""
    with np.errstate(invalid="ignore"):  # treat signaling NaNs like quiet ones
        if format.size_bytes == 1:
            return _f8_table(format)[data]
        if format.name == "BF16":
            return (data.view("<u2").astype(np.uint32) << 16).view(np.float32).astype(np.float64)
        return data.view(f"<f{format.size_bytes}").astype(np.float64)


def round_to(values: Doubles, format: Format) -> Doubles:
    """Round to the format's precision, ties to even, ignoring overflow. Zero is returned as +0."""
    ulp_exponent = np.maximum(np.frexp(values)[1], format.min_exponent + 1) - format.precision
    with np.errstate(over="ignore"):
        rounded: Doubles = np.ldexp(np.rint(np.ldexp(values, -ulp_exponent)), ulp_exponent) + 0.0
    return rounded


def encode(rounded: Doubles, format: Format) -> Bytes:
    """Encode already rounded values as raw bytes. Out-of-range values produce arbitrary bytes."""
    with np.errstate(over="ignore"):
        if format.size_bytes == 1:
            codes = np.searchsorted(_f8_table(format)[:128], np.abs(rounded))  # NaN sorts last
            return (codes + np.where(rounded < 0, 0x80, 0)).astype(np.uint8)
        if format.name == "BF16":
            return (rounded.astype(np.float32).view(np.uint32) >> 16).astype("<u2").view(np.uint8)
        return rounded.astype(f"<f{format.size_bytes}").view(np.uint8)


# ---- sums and quotients ----------------------------------------------------------------------------------------------


def _two_sum(a: Doubles, b: Doubles) -> tuple[Doubles, Doubles]:
    """Return the rounded sum and its rounding error, which add up to the exact sum."""
    total = a + b
    part = total - a
    return total, (a - (total - part)) + (b - part)


@dataclass(frozen=True)
class Sum:
    """A sum, held as the two doubles `high + low`. `high` is the sum rounded to double, and `low` is the remainder.

    `inexact` marks the coordinates where two doubles were not enough to hold the sum exactly.
    """

    high: Doubles
    low: Doubles
    inexact: Mask


def _exact_sum(products: Iterable[Doubles]) -> Sum:
    high = low = np.zeros(())
    inexact = np.zeros((), np.bool_)
    for product in products:
        high, error = _two_sum(high, product)
        low, error = _two_sum(low, error)
        inexact = inexact | (error != 0)
    return Sum(*_two_sum(high, low), inexact)


def _divide_for_rounding(total: Sum, denominator: Doubles, format: Format) -> Doubles:
    """Return doubles that round to `format` in the same way as the exact quotients `total / denominator`.

    A *rounding boundary* lies halfway between two neighboring values of `format`. To round a quotient correctly, it is
    enough to know on which side of the nearest boundary it lies.

    A boundary has one more bit of precision than `format`. Rounding the approximate quotient to that precision thus
    gives the only boundary that can matter. `boundary * denominator` is exact in a double, so comparing this product
    with `total` reveals the side. The result is the double next to the boundary on that side. If the exact quotient
    equals the boundary, the result is the boundary itself.
    """
    boundary = round_to(total.high / denominator, replace(format, precision=format.precision + 1))
    remainder = (total.high - boundary * denominator) + total.low
    return np.where(remainder == 0, boundary, np.nextafter(boundary, np.copysign(np.inf, remainder)))


# ---- merge methods ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Block:
    """The decoded inputs of a block of coordinates. All values are finite."""

    method: int
    values_IA: Doubles
    weights: Sequence[int]
    divisor: int
    base_A: Doubles
    active_IA: Mask

    @property
    def weights_I1(self) -> Doubles:
        return np.array(self.weights, np.float64)[:, None]


def _num_trimmed(num_active: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    return np.where(num_active < 3, 0, np.maximum(1, num_active // 4))


def _trim_extremes(block: Block) -> Mask:
    """Return a mask of the active inputs that the trimmed mean keeps. Equal values are ordered by their weights."""
    num_active_A = block.active_IA.sum(axis=0)
    values_IA = np.where(block.active_IA, block.values_IA, np.inf)  # inactive inputs sort last
    order_IA = np.lexsort((np.broadcast_to(block.weights_I1, values_IA.shape), values_IA), axis=0)
    ranks_IA = np.argsort(order_IA, axis=0)
    num_dropped_A = _num_trimmed(num_active_A)
    keep_IA: Mask = (ranks_IA >= num_dropped_A) & (ranks_IA < num_active_A - num_dropped_A)
    return keep_IA


def _elect_sign(block: Block) -> tuple[Mask, Mask]:
    """Select the inputs whose difference from the base has the same sign as the weighted sum of all differences.

    Returns:
        A mask of those inputs [I, A], and a mask of the coordinates [A] where the sum was inexact and may therefore
        have the wrong sign.
    """
    weights_IA = np.where(block.active_IA, block.weights_I1, 0.0)
    total = _exact_sum([*(weights_IA * block.values_IA), -weights_IA.sum(axis=0) * block.base_A])
    sides_IA = np.sign(block.values_IA - block.base_A)
    return block.active_IA & (sides_IA != 0) & (sides_IA == np.sign(total.high)), total.inexact


def _select_max_magnitude(block: Block) -> Doubles:
    """Return the active value furthest from the base. Ties go to the larger value."""
    best_A, high_A, low_A = block.base_A, np.full(block.base_A.shape, -1.0), np.zeros(block.base_A.shape)
    for values_A, active_A in zip(block.values_IA, block.active_IA, strict=True):
        high, low = _two_sum(values_A, -block.base_A)
        sign = np.where(high < 0, -1.0, 1.0)
        high, low = sign * high, sign * low
        wins_tie = (high == high_A) & ((low > low_A) | ((low == low_A) & (values_A > best_A)))
        is_better = active_A & ((high > high_A) | wins_tie)
        best_A, high_A, low_A = (
            np.where(is_better, new, old) for new, old in ((values_A, best_A), (high, high_A), (low, low_A))
        )
    return best_A


def _merge_vectorized(block: Block, format: Format) -> tuple[Doubles, Mask]:
    """Merge a block in double precision.

    Returns:
        Doubles that round to `format` like the exact results, and a mask of the coordinates where this is not
        guaranteed. The caller must recompute those coordinates with fractions.
    """
    if block.method == MAX_MAGNITUDE:
        return _select_max_magnitude(block), np.zeros(block.base_A.shape, np.bool_)
    chosen_IA, inexact_A = block.active_IA, np.zeros(block.base_A.shape, np.bool_)
    if block.method in (MEAN, SUM):
        chosen_IA = np.ones_like(chosen_IA)
    elif block.method == TRIMMED_MEAN:
        chosen_IA = _trim_extremes(block)
    elif block.method == SIGN_ELECT:
        chosen_IA, inexact_A = _elect_sign(block)
    weights_IA = np.where(chosen_IA, block.weights_I1, 0.0)
    products, denominator_A = [*(weights_IA * block.values_IA)], weights_IA.sum(axis=0)
    if block.method == SUM:
        products.append((block.divisor - denominator_A) * block.base_A)
        denominator_A = np.full(denominator_A.shape, float(block.divisor))
    total, is_empty_A = _exact_sum(products), denominator_A == 0
    denominator_A = np.where(is_empty_A, 1.0, denominator_A)
    if format is F64:
        approx_A, inexact_A = total.high / denominator_A, inexact_A | (total.low != 0)
    else:
        approx_A = _divide_for_rounding(total, denominator_A, format)
    return np.where(is_empty_A, block.base_A, approx_A), inexact_A | total.inexact


def _merge_exactly(block: Block, index: int) -> Fraction:
    """Return the exact result at one coordinate that has an active input."""
    base = Fraction(float(block.base_A[index]))
    is_active = np.ones(len(block.weights), np.bool_) if block.method in (MEAN, SUM) else block.active_IA[:, index]
    terms = [
        (Fraction(float(block.values_IA[i, index])) - base, block.weights[i])
        for i in np.flatnonzero(is_active).tolist()
    ]
    if block.method == MAX_MAGNITUDE:
        return base + max(terms, key=lambda term: (abs(term[0]), term[0]))[0]
    if block.method == TRIMMED_MEAN:
        num_dropped = int(_num_trimmed(np.array(len(terms))))
        terms = sorted(terms)[num_dropped : len(terms) - num_dropped]
    elif block.method == SIGN_ELECT:
        vote = sum(weight * difference for difference, weight in terms)
        terms = [(difference, weight) for difference, weight in terms if difference * vote > 0]
    total = sum((weight * difference for difference, weight in terms), Fraction())
    denominator = block.divisor if block.method == SUM else sum(weight for _, weight in terms)
    return base + total / denominator if terms else base


def _round_to_odd(exact: Fraction, format: Format) -> float:
    """Return a double that rounds to `format` in the same way as `exact`.

    Rounding to the nearest double and then to `format` could give the wrong result. If `exact` lies between two
    doubles, this function therefore chooses the one whose last bit is 1 ("round to odd", Boldo & Melquiond 2008).
    """
    try:
        nearest = exact.numerator / exact.denominator
    except OverflowError:
        return math.inf if exact > 0 else -math.inf
    is_odd = int(nearest / math.ulp(nearest)) % 2 == 1
    if format is F64 or is_odd or nearest == exact:
        return nearest
    return math.nextafter(nearest, math.inf if exact > nearest else -math.inf)


def _merge_block(block: Block, in_format: Format, out_format: Format) -> tuple[Doubles, Mask]:
    """Return doubles that round to `out_format` like the exact results, and a mask of the exactly zero results."""
    if in_format is F64:
        # With no active input, the result is the base. With one active input, the result is that input's value, unless
        # the method is MEAN or SUM.
        num_active_A = block.active_IA.sum(axis=0)
        first_active_1A = block.active_IA.argmax(axis=0)[None]
        first_values_A = np.take_along_axis(block.values_IA, first_active_1A, axis=0)[0]
        approx_A = np.where(num_active_A == 0, block.base_A, first_values_A)
        inexact_A = num_active_A > (0 if block.method in (MEAN, SUM) else 1)
    else:
        approx_A, inexact_A = _merge_vectorized(block, out_format)
    is_zero_A = approx_A == 0
    for index in np.flatnonzero(inexact_A).tolist():
        exact = _merge_exactly(block, index)
        approx_A[index], is_zero_A[index] = _round_to_odd(exact, out_format), exact == 0
    return approx_A, is_zero_A


# ---- entry points ----------------------------------------------------------------------------------------------------


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise ValueError(message)


def _get_format(code: int, message: str) -> Format:
    _require(0 <= code < len(FORMATS), message)
    return FORMATS[code]


def _split_blocks(size: int) -> Iterator[slice]:
    for start in range(0, size, BLOCK_SIZE):
        yield slice(start, min(start + BLOCK_SIZE, size))


def _find_first(flags: Mask, start: int, previous: int) -> int:
    """Return `previous` unless it is `NONE`. Otherwise, return `start` plus the index of the first True, or `NONE`."""
    return previous if previous != NONE or not flags.any() else start + int(flags.argmax())


def combine(
    method: int,
    inputs: Sequence[Bytes],
    weights: Sequence[int],
    divisor: int,
    base: Bytes | None,
    mask: Bytes | None,
    dtype: int,
    out_dtype: int,
    out: Bytes,
) -> tuple[int, int, int, int, list[int], int]:
    """Merge the inputs into `out`, and return the fields of `combine.CombineStats` in order."""
    _require(0 <= method <= MAX_MAGNITUDE, "unknown merge method")
    in_format, out_format = _get_format(dtype, "unknown dtype"), _get_format(out_dtype, "unknown dtype")
    _require(1 <= len(inputs) <= 256, "expected 1 to 256 inputs")
    _require(len(inputs) == len(weights), "expected one weight per input")
    _require(out.size % out_format.size_bytes == 0, "the size of `out` is not a multiple of its dtype size")
    size = out.size // out_format.size_bytes
    _require(
        all(data.size == size * in_format.size_bytes for data in inputs),
        "expected each input to have as many elements as `out`",
    )
    _require(all(0 < weight <= 1 << 28 for weight in weights), "expected weights between 1 and 2**28")
    _require(
        divisor > 0 and sum(weights) + divisor <= 1 << 28,
        "expected a positive divisor, with weights + divisor <= 2**28",
    )
    _require(
        base is None or base.size == size * in_format.size_bytes, "expected `base` to have as many elements as `out`"
    )
    _require(mask is None or mask.size == size, "expected one mask byte per coordinate")

    active = nonzero = underflowed = 0
    first_overflow, first_nonfinite, first_nonfinite_base = NONE, [NONE] * len(inputs), NONE
    for block in _split_blocks(size):
        in_bytes = slice(block.start * in_format.size_bytes, block.stop * in_format.size_bytes)
        out_bytes = slice(block.start * out_format.size_bytes, block.stop * out_format.size_bytes)
        count = block.stop - block.start
        values_IA = np.stack([decode(data[in_bytes], in_format) for data in inputs])
        base_A = np.zeros(count) if base is None else decode(base[in_bytes], in_format)
        masked_A = np.zeros(count, np.bool_) if mask is None else mask[block] != 0
        bad_IA, bad_base_A = ~np.isfinite(values_IA), ~np.isfinite(base_A)
        bad_A = bad_IA.any(axis=0) | bad_base_A
        values_IA[:, bad_A] = base_A[bad_A] = masked_A[bad_A] = 0  # keep them out of the other statistics
        active_IA = (values_IA != base_A) | masked_A
        decoded = Block(method, values_IA, weights, divisor, base_A, active_IA)
        approx_A, is_zero_A = _merge_block(decoded, in_format, out_format)
        rounded_A = round_to(approx_A, out_format)
        out[out_bytes] = encode(rounded_A, out_format)
        active += int(np.count_nonzero(active_IA.any(axis=0)))
        nonzero += int(np.count_nonzero(rounded_A))
        underflowed += int(np.count_nonzero((rounded_A == 0) & ~is_zero_A))
        first_overflow = _find_first(np.abs(rounded_A) > out_format.largest, block.start, first_overflow)
        first_nonfinite_base = _find_first(bad_base_A, block.start, first_nonfinite_base)
        first_nonfinite = [
            _find_first(bad, block.start, previous) for bad, previous in zip(bad_IA, first_nonfinite, strict=True)
        ]
    return active, nonzero, underflowed, first_overflow, first_nonfinite, first_nonfinite_base


def scan(data: Bytes, dtype: int) -> tuple[int, int, float, float]:
    """Return the numbers of nonzero and of non-finite elements, then the smallest and the largest finite element."""
    message = "expected a whole number of elements of a known dtype"
    format = _get_format(dtype, message)
    _require(data.size % format.size_bytes == 0, message)
    nonzero = non_finite = 0
    smallest, largest = math.inf, -math.inf
    for block in _split_blocks(data.size // format.size_bytes):
        values = decode(data[block.start * format.size_bytes : block.stop * format.size_bytes], format)
        finite = values[np.isfinite(values)]
        nonzero += int(np.count_nonzero(values))
        non_finite += values.size - finite.size
        smallest, largest = finite.min(initial=smallest), finite.max(initial=largest)
    if smallest > largest:
        return nonzero, non_finite, 0.0, 0.0
    return nonzero, non_finite, float(smallest) + 0.0, float(largest) + 0.0
