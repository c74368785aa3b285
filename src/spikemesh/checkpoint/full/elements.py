"""NumPy operations on raw tensor bytes that the merge kernel does not cover: upcasts, NaN, infinity and integers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache

import numpy as np
import numpy.typing as npt

from spikemesh.checkpoint.io.tiles import Bytes
from spikemesh.kernels import DType, Method, combine

Flags = npt.NDArray[np.bool_]
Bits = npt.NDArray[np.unsignedinteger]

NON_FINITE_BITS = {
    "F64": 0x7FF0 << 48,
    "F32": 0x7F800000,
    "F16": 0x7C00,
    "BF16": 0x7F80,
    "F8_E4M3": 0x7F,
    "F8_E5M2": 0x7C,
}
"""The smallest bit pattern, ignoring the sign, that is not finite. It is infinity, except in F8_E4M3 (NaN)."""
DTYPES_WITH_INFINITY = frozenset(NON_FINITE_BITS) - {"F8_E4M3"}


def upcast(data: Bytes, element: DType, out_element: DType) -> Bytes:
    """Cast raw floats, including NaN and infinity, to a dtype that represents all of them exactly."""
    if element == out_element:
        return data
    if element.name == "BF16":
        floats = (data.view("<u2").astype("<u4") << 16).view("<f4")
    elif element.size_bytes == 1:
        floats = _build_fp8_table(element)[data]
    else:
        floats = data.view(element.numpy)
    with np.errstate(invalid="ignore"):
        return np.ascontiguousarray(floats.astype(out_element.numpy, copy=False)).view(np.uint8)


@cache
def _build_fp8_table(element: DType) -> npt.NDArray[np.float32]:
    """Return the float32 value of each of the 256 bit patterns of an FP8 dtype."""
    from spikemesh.kernels import ALL_DTYPES

    codes, values = np.arange(256, dtype=np.uint8), np.empty(1024, np.uint8)
    combine(Method.MEAN, [codes], dtype=element, out=values, out_dtype=ALL_DTYPES["F32"], weights=[1])
    floats = values.view("<f4").copy()
    magnitudes = codes & 0x7F
    limit = NON_FINITE_BITS[element.name]
    floats[magnitudes >= limit] = np.nan
    if element.name in DTYPES_WITH_INFINITY:
        floats[magnitudes == limit] = np.where(codes[magnitudes == limit] & 0x80, -np.inf, np.inf)
    floats[0x80] = -0.0
    return floats


def is_not_finite(data: Bytes, element: DType) -> Flags:
    """Return a flag for each element that is NaN or infinite."""
    magnitudes, limit = _strip_sign(data, element)
    result: Flags = magnitudes >= limit
    return result


def _strip_sign(data: Bytes, element: DType) -> tuple[Bits, int]:
    bits: Bits = data.view(f"<u{element.size_bytes}")
    return np.bitwise_and(bits, bits.dtype.type((1 << (8 * element.size_bytes - 1)) - 1)), NON_FINITE_BITS[element.name]


def count_infinite(data: Bytes, element: DType) -> int:
    """Count the positive and negative infinities."""
    magnitudes, limit = _strip_sign(data, element)
    return int(np.count_nonzero(magnitudes == limit)) if element.name in DTYPES_WITH_INFINITY else 0


def merge_non_finite(
    values: Sequence[Bytes], element: DType, out: Bytes, out_element: DType, *, propagate: bool
) -> Flags:
    """Write the elements of `out` for which some input is NaN or infinite.

    If all inputs have the same bits at an element, that value is kept. Otherwise the element is a conflict. With
    `propagate`, a conflict gets the value that adding the inputs would give, regardless of their order.

    Returns:
        A flag for each conflict that was not resolved.
    """
    bits = [data.view(f"<u{element.size_bytes}") for data in values]
    flags = [is_not_finite(data, element) for data in values]
    any_non_finite = np.logical_or.reduce(flags)
    identical = any_non_finite & np.logical_and.reduce([other == bits[0] for other in bits[1:]] or [any_non_finite])
    out_bits = out.view(f"<u{out_element.size_bytes}")
    out_bits[identical] = _cast_non_finite(bits[0][identical], element, out_element)
    conflicts: Flags = any_non_finite & ~identical
    if not propagate or not conflicts.any():
        return conflicts
    sign = 1 << (8 * element.size_bytes - 1)
    infinity = NON_FINITE_BITS[element.name] if element.name in DTYPES_WITH_INFINITY else None
    plus, minus, nans = (np.zeros(conflicts.shape, np.bool_) for _ in range(3))
    for value, flag in zip(bits, flags, strict=True):
        is_plus = flag & (value == infinity) if infinity is not None else np.zeros_like(flag)
        is_minus = flag & (value == infinity + sign) if infinity is not None else np.zeros_like(flag)
        plus, minus, nans = plus | is_plus, minus | is_minus, nans | (flag & ~is_plus & ~is_minus)
    result = np.full(conflicts.shape, _get_nan_bits(element), bits[0].dtype)
    if infinity is not None:
        result[plus & ~minus & ~nans] = infinity
        result[minus & ~plus & ~nans] = infinity + sign
    out_bits[conflicts] = _cast_non_finite(result[conflicts], element, out_element)
    return np.zeros(conflicts.shape, np.bool_)


def _get_nan_bits(element: DType) -> int:
    """Return the bit pattern of the canonical NaN: quiet, positive and without a payload."""
    limit = NON_FINITE_BITS[element.name]
    return {"F64": limit | 1 << 51, "F32": limit | 1 << 22, "F16": limit | 1 << 9, "BF16": limit | 1 << 6}.get(
        element.name, 0x7F
    )


def _cast_non_finite(bits: Bits, element: DType, out_element: DType) -> Bits:
    """Cast non-finite values to another dtype. Infinities are kept if possible, and NaN becomes the canonical NaN."""
    if element == out_element:
        return bits
    sign, out_sign = 1 << (8 * element.size_bytes - 1), 1 << (8 * out_element.size_bytes - 1)
    out_dtype = f"<u{out_element.size_bytes}"
    result = np.full(bits.shape, _get_nan_bits(out_element), out_dtype)
    if element.name in DTYPES_WITH_INFINITY and out_element.name in DTYPES_WITH_INFINITY:
        limit = NON_FINITE_BITS[element.name]
        result[bits == limit] = NON_FINITE_BITS[out_element.name]
        result[bits == limit | sign] = NON_FINITE_BITS[out_element.name] | out_sign
    return result


@dataclass(frozen=True)
class Terms:
    """The operands of the merge kernel."""

    values: Sequence[Bytes]
    weights: Sequence[int]
    base: Bytes | None


def make_weights_positive(
    values: Sequence[Bytes], weights: Sequence[int], divisor: int, base: Bytes | None, element: DType
) -> Terms:
    """Rewrite a weighted sum so that all weights are positive, as the kernel requires.

    An input with a negative weight is negated. The base becomes an ordinary input with weight `divisor - sum(weights)`.
    """
    terms = list(zip(values, weights, strict=True))
    if base is not None:
        terms.append((base, divisor - sum(weights)))
    signed = [(value if weight > 0 else _negate(value, element), abs(weight)) for value, weight in terms if weight]
    return Terms([value for value, _ in signed], [weight for _, weight in signed], None)


def _negate(data: Bytes, element: DType) -> Bytes:
    bits: Bits = data.view(f"<u{element.size_bytes}")
    flipped: Bytes = np.bitwise_xor(bits, bits.dtype.type(1 << (8 * element.size_bytes - 1))).view(np.uint8)
    return flipped


def compute_maximum(values: Sequence[Bytes], element: DType) -> tuple[Bytes, int]:
    """Return the elementwise maximum of integer or boolean tiles, and the number of elements at which they differ."""
    views = [data.view("u1" if element.kind == "bool" else element.numpy) for data in values]
    result = np.maximum.reduce(views)
    differing = np.logical_or.reduce([view != views[0] for view in views[1:]] or [np.zeros(views[0].shape, np.bool_)])
    return np.ascontiguousarray(result).view(np.uint8), int(np.count_nonzero(differing))


def to_byte_mask(data: Bytes, element: DType) -> Bytes:
    """Convert a mask of any dtype to one byte per element, which is 0 where the mask is 0 or -0.0."""
    bits = data.view(f"<u{element.size_bytes}")
    if element.kind == "float":
        bits = bits << 1  # drop the sign bit
    return bits if element.size_bytes == 1 else (bits != 0).view(np.uint8)
