"""NumPy helpers for the cases that the merge kernel does not handle: upcasts, NaN, infinity and integers.

The merge kernel (`spikemesh.kernels.combine`) computes exact weighted combinations of finite floats. Like the kernel,
these helpers take tensor data as raw bytes together with a dtype. Arguments named `values` hold one array of bytes per
input checkpoint, and all of those arrays cover the same range of the same tensor.

NumPy has no BF16 or FP8, so the helpers mostly view floats as unsigned integers. The top bit is the sign. Without it,
the integers are ordered like the magnitudes, with infinity and then NaN above all finite values.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

import numpy as np
import numpy.typing as npt

from spikemesh.checkpoint.io.tiles import Bytes
from spikemesh.kernels import ALL_DTYPES, DType, Method, combine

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
"""For each dtype, the smallest bit pattern (ignoring the sign) that is not a finite number.

In F8_E4M3, which has no infinity, this pattern means NaN. In all other dtypes it means infinity.
"""
DTYPES_WITH_INFINITY = frozenset(NON_FINITE_BITS) - {"F8_E4M3"}
NAN_BITS = {"F64": 0x7FF8 << 48, "F32": 0x7FC00000, "F16": 0x7E00, "BF16": 0x7FC0, "F8_E4M3": 0x7F, "F8_E5M2": 0x7F}
"""The canonical NaN of each dtype. It is quiet and positive."""


def upcast(data: Bytes, dtype: DType, out_dtype: DType) -> Bytes:
    """Cast raw floats, including NaN and infinity, to `out_dtype`, which must represent every value exactly."""
    if dtype == out_dtype:
        return data
    if dtype.name == "BF16":
        # A bfloat16 is the upper half of a float32.
        floats = (data.view("<u2").astype("<u4") << 16).view("<f4")
    elif dtype.size_bytes == 1:
        floats = _build_fp8_table(dtype)[data]
    else:
        floats = data.view(dtype.numpy)
    with np.errstate(invalid="ignore"):
        return np.ascontiguousarray(floats.astype(out_dtype.numpy, copy=False)).view(np.uint8)


@cache
def _build_fp8_table(dtype: DType) -> npt.NDArray[np.float32]:
    """Return the float32 value of each of the 256 bit patterns of an FP8 dtype."""
    codes = np.arange(256, dtype=np.uint8)
    # The kernel's mean of one input is a cast, here to 256 floats of 4 bytes. It leaves NaN and infinity undefined and
    # writes every zero as +0, so these are set afterward. 0x80 is the sign bit.
    values = np.empty(1024, np.uint8)
    combine(Method.MEAN, [codes], dtype=dtype, out=values, out_dtype=ALL_DTYPES["F32"], weights=[1])
    floats = values.view("<f4").copy()
    magnitudes = codes & 0x7F
    limit = NON_FINITE_BITS[dtype.name]
    floats[magnitudes >= limit] = np.nan
    if dtype.name in DTYPES_WITH_INFINITY:
        floats[magnitudes == limit] = np.where(codes[magnitudes == limit] & 0x80, -np.inf, np.inf)
    floats[0x80] = -0.0
    return floats


def is_not_finite(data: Bytes, dtype: DType) -> Flags:
    """Return a flag for each element that is NaN or infinite."""
    magnitudes, limit = strip_sign(data, dtype)
    result: Flags = magnitudes >= limit
    return result


def _get_sign_bit(dtype: DType) -> int:
    return 1 << (8 * dtype.size_bytes - 1)


def strip_sign(data: Bytes, dtype: DType) -> tuple[Bits, int]:
    """Return the bit patterns without their sign bits, and the smallest pattern that is not finite."""
    bits: Bits = data.view(f"<u{dtype.size_bytes}")
    return np.bitwise_and(bits, bits.dtype.type(_get_sign_bit(dtype) - 1)), NON_FINITE_BITS[dtype.name]


def count_infinite(data: Bytes, dtype: DType) -> int:
    """Count the positive and negative infinities."""
    magnitudes, limit = strip_sign(data, dtype)
    return int(np.count_nonzero(magnitudes == limit)) if dtype.name in DTYPES_WITH_INFINITY else 0


def merge_non_finite(values: Sequence[Bytes], dtype: DType, out: Bytes, out_dtype: DType, *, propagate: bool) -> Flags:
    """Write the elements of `out` for which some input is NaN or infinite.

    If all inputs have the same bits at such an element, that value is kept. If their bits differ, the element is a
    *conflict*. With `propagate`, a conflict becomes what IEEE addition would give: infinity if all non-finite inputs
    are the same infinity, and NaN otherwise. Without `propagate`, conflicts are not written.

    Returns:
        One flag per element, which is true for the conflicts that were not written.
    """
    bits = [data.view(f"<u{dtype.size_bytes}") for data in values]
    flags = [is_not_finite(data, dtype) for data in values]
    any_non_finite = np.logical_or.reduce(flags)
    identical = any_non_finite & np.logical_and.reduce([other == bits[0] for other in bits])
    out_bits = out.view(f"<u{out_dtype.size_bytes}")
    out_bits[identical] = _cast_non_finite(bits[0][identical], dtype, out_dtype)
    conflicts: Flags = any_non_finite & ~identical
    if not propagate or not conflicts.any():
        return conflicts
    result = np.full(conflicts.shape, NAN_BITS[dtype.name], bits[0].dtype)
    if dtype.name in DTYPES_WITH_INFINITY:
        plus_infinity = NON_FINITE_BITS[dtype.name]
        for infinity in (plus_infinity, plus_infinity | _get_sign_bit(dtype)):
            agrees = [~flag | (value == infinity) for value, flag in zip(bits, flags, strict=True)]
            result[np.logical_and.reduce(agrees)] = infinity
    out_bits[conflicts] = _cast_non_finite(result[conflicts], dtype, out_dtype)
    return np.zeros(conflicts.shape, np.bool_)


def _cast_non_finite(bits: Bits, dtype: DType, out_dtype: DType) -> Bits:
    """Cast non-finite values to another dtype. Infinities are kept if possible, and NaN becomes the canonical NaN."""
    if dtype == out_dtype:
        return bits
    bits_dtype = f"<u{out_dtype.size_bytes}"
    result = np.full(bits.shape, NAN_BITS[out_dtype.name], bits_dtype)
    if dtype.name in DTYPES_WITH_INFINITY and out_dtype.name in DTYPES_WITH_INFINITY:
        limit = NON_FINITE_BITS[dtype.name]
        result[bits == limit] = NON_FINITE_BITS[out_dtype.name]
        result[bits == limit | _get_sign_bit(dtype)] = NON_FINITE_BITS[out_dtype.name] | _get_sign_bit(out_dtype)
    return result


def make_weights_positive(
    values: Sequence[Bytes], weights: Sequence[int], divisor: int, base: Bytes | None, dtype: DType
) -> tuple[list[Bytes], list[int]]:
    """Rewrite `base + sum(weight / divisor * (value - base))` with only positive weights, as the kernel requires.

    Multiplying out the formula turns the base into an ordinary input with the weight `divisor - sum(weights)`. A
    negative weight is then made positive by negating the input's values, because `-w * x` equals `w * -x`.

    Returns:
        The values and the weights of an equal sum that has no base.
    """
    terms = list(zip(values, weights, strict=True))
    if base is not None:
        terms.append((base, divisor - sum(weights)))
    new_values = []
    new_weights = []
    for value, weight in terms:
        if weight < 0:
            bits: Bits = value.view(f"<u{dtype.size_bytes}")
            value = np.bitwise_xor(bits, bits.dtype.type(_get_sign_bit(dtype))).view(np.uint8)
        if weight != 0:
            new_values.append(value)
            new_weights.append(abs(weight))
    return new_values, new_weights


def compute_maximum(values: Sequence[Bytes], dtype: DType) -> tuple[Bytes, int]:
    """Return the elementwise maximum of integer or boolean inputs, and the number of elements where they differ."""
    views = [data.view("u1" if dtype.kind == "bool" else dtype.numpy) for data in values]
    result = np.maximum.reduce(views)
    differing = np.logical_or.reduce([view != views[0] for view in views])
    return np.ascontiguousarray(result).view(np.uint8), int(np.count_nonzero(differing))


def to_byte_mask(data: Bytes, dtype: DType) -> Bytes:
    """Convert a mask of any dtype to one byte per element, which is 0 where the mask is 0 or -0.0."""
    bits = data.view(f"<u{dtype.size_bytes}")
    if dtype.kind == "float":
        bits = bits << 1  # drop the sign bit
    return bits if dtype.size_bytes == 1 else (bits != 0).view(np.uint8)
