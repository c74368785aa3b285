"""Hypothesis strategies for merge inputs that are hard to add, divide or round.

Each value is drawn as 32 random bits, which a *palette* function maps to a float bit pattern. Every palette maps zero
bits to zero, so Hypothesis shrinks toward cases with no active inputs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import numpy.typing as npt
from hypothesis import strategies as st

from spikemesh.kernels import ALL_DTYPES, MAX_WEIGHT, DType, Method
from tests.kernels.merge.oracle import LAYOUTS, MergeCase, sign_bit

Codes = npt.NDArray[np.uint64]
FLOATS = tuple(dtype for dtype in ALL_DTYPES.values() if dtype.kind == "float")


def to_bytes(codes: Codes, dtype: DType) -> bytes:
    return codes.astype(f"<u{dtype.size_bytes}").tobytes()


def _limit(dtype: DType) -> int:
    """Return the lowest unsigned bit pattern that is not finite."""
    return sign_bit(dtype) - LAYOUTS[dtype.name].num_special


def _signed(sizes: Codes, bits: Codes, dtype: DType) -> Codes:
    """Take the sign from the lowest random bit, and replace non-finite patterns with zero."""
    sizes = np.where(sizes < _limit(dtype), sizes, 0)
    return sizes | np.where(bits % 2 == 1, np.uint64(sign_bit(dtype)), np.uint64(0))


def arbitrary(bits: Codes, dtype: DType) -> Codes:
    return _signed(bits * np.uint64(0x9E3779B97F4A7C15) % np.uint64(sign_bit(dtype)), bits, dtype)


def range_extremes(bits: Codes, dtype: DType) -> Codes:
    """Generate zeros, the smallest and largest subnormal and normal numbers, and their neighbors."""
    normal = 1 << LAYOUTS[dtype.name].fraction_bits
    limit = _limit(dtype)
    sizes = np.array([0, 1, 2, 3, normal - 1, normal, normal + 1, 2 * normal, limit - 1, limit - 2], np.uint64)
    return _signed(sizes[bits // 2 % len(sizes)], bits, dtype)


def _powers(exponents: npt.NDArray[np.int64], fractions: Codes, dtype: DType) -> Codes:
    """Return the bit patterns of 2^exponent * (1 + fraction), clamped to the normal range."""
    layout = LAYOUTS[dtype.name]
    field = np.clip(exponents + layout.bias, 1, (_limit(dtype) >> layout.fraction_bits) - 1).astype(np.uint64)
    return (field << np.uint64(layout.fraction_bits)) | fractions % np.uint64(1 << layout.fraction_bits)


def rounding_ties(bits: Codes, dtype: DType) -> Codes:
    """Generate 1 and 1.5 times powers of two, whose sums and quotients often fall halfway between two floats."""
    half = np.uint64(1 << LAYOUTS[dtype.name].fraction_bits - 1)
    exponents = (bits // 4 % 7).astype(np.int64) - 3
    return np.where(bits == 0, bits, _signed(_powers(exponents, bits // 2 % 2 * half, dtype), bits, dtype))


def close_together(bits: Codes, dtype: DType) -> Codes:
    """Generate values near 1 that differ only in their last bits."""
    return np.where(bits == 0, bits, _signed(_powers(bits.astype(np.int64) * 0, bits // 2 % 8, dtype), bits, dtype))


def far_apart(bits: Codes, dtype: DType) -> Codes:
    """Generate values 2^60 apart, so a sum of two does not fit a double and a sum of three does not fit a pair."""
    exponents = ((bits // 2 % 5).astype(np.int64) - 2) * 60
    fractions = bits * np.uint64(0x9E3779B97F4A7C15)
    return np.where(bits == 0, bits, _signed(_powers(exponents, fractions, dtype), bits, dtype))


PALETTES: Sequence[Callable[[Codes, DType], Codes]] = (
    rounding_ties,
    close_together,
    far_apart,
    range_extremes,
    arbitrary,
)


@st.composite
def merge_cases(
    draw: st.DrawFn,
    method: Method | None = None,
    dtype: DType | None = None,
    *,
    max_inputs: int = 6,
    finite: bool = False,
) -> MergeCase:
    method = draw(st.sampled_from(Method)) if method is None else method
    dtype = draw(st.sampled_from(FLOATS)) if dtype is None else dtype
    size = draw(st.integers(0, 27))
    num_inputs = draw(st.integers(1, max_inputs))
    palettes = draw(st.lists(st.sampled_from(PALETTES), min_size=1, max_size=2))
    inputs: list[Codes] = []
    for slot in range(num_inputs + 1):
        bits = np.frombuffer(draw(st.binary(min_size=4 * size, max_size=4 * size)), "<u4").astype(np.uint64)
        codes = palettes[slot % len(palettes)](bits, dtype)
        if inputs:  # make some values equal or opposite to those of the previous input
            related = np.where(bits // 64 % 2, inputs[-1], inputs[-1] ^ np.uint64(sign_bit(dtype)))
            codes = np.where(bits // 128 % draw(st.sampled_from([2, 4])) == 1, related, codes)
        inputs.append(codes)
    *inputs, base = inputs
    if not finite:
        _inject_nonfinite(draw, [*inputs, base], dtype)
    mask = draw(st.none() | st.binary(min_size=size, max_size=size))
    weights, divisor = draw(_weights(num_inputs))
    return MergeCase(
        method=method,
        dtype=dtype,
        out_dtype=draw(st.just(dtype) | st.sampled_from(FLOATS)),
        inputs=tuple(to_bytes(codes, dtype) for codes in inputs),
        weights=weights,
        divisor=divisor,
        base=draw(st.sampled_from([None, to_bytes(base, dtype)])),
        mask=None if mask is None else bytes(byte * (byte % 3 == 0) for byte in mask),
    )


@st.composite
def _weights(draw: st.DrawFn, num_inputs: int) -> tuple[tuple[int, ...], int]:
    max_weight = draw(st.sampled_from([1, 7, MAX_WEIGHT // (num_inputs + 1)]))
    weights = draw(st.lists(st.integers(1, max_weight), min_size=num_inputs, max_size=num_inputs))
    remaining = MAX_WEIGHT - sum(weights)
    return tuple(weights), draw(st.sampled_from([1, 3, remaining]) | st.integers(1, remaining))


def _inject_nonfinite(draw: st.DrawFn, inputs: Sequence[Codes], dtype: DType) -> None:
    """Occasionally replace some values with NaN or infinity."""
    if not len(inputs[0]) or not draw(st.sampled_from([False, False, False, True])):
        return
    specials = [_limit(dtype), sign_bit(dtype) - 1, 2 * sign_bit(dtype) - 1]
    for slot, index, code in draw(
        st.lists(
            st.tuples(st.integers(0, len(inputs) - 1), st.integers(0, len(inputs[0]) - 1), st.sampled_from(specials)),
            max_size=3,
        )
    ):
        inputs[slot][index] = code
