"""An oracle for `combine` and `scan`. It computes one coordinate at a time with fractions and shares no kernel code."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import cache

from spikemesh.kernels import DType, Method


@dataclass(frozen=True, kw_only=True)
class MergeCase:
    """The arguments of one call of `combine`."""

    method: Method
    dtype: DType
    out_dtype: DType
    inputs: tuple[bytes, ...]
    weights: tuple[int, ...]
    divisor: int = 1
    base: bytes | None = None
    mask: bytes | None = None

    @property
    def num_coordinates(self) -> int:
        return len(self.inputs[0]) // self.dtype.size_bytes


@dataclass(frozen=True)
class Stats:
    active: int
    nonzero: int
    underflowed: int
    first_overflow: int
    first_nonfinite: tuple[int, ...]
    first_nonfinite_base: int


@dataclass(frozen=True)
class Expected:
    """The expected statistics, and the expected bytes of each coordinate (None where the result is undefined)."""

    elements: tuple[bytes | None, ...]
    stats: Stats


# ---- float formats ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Layout:
    fraction_bits: int
    bias: int
    num_special: int
    """Number of bit patterns at the top of the unsigned range that are infinite or NaN."""


LAYOUTS = {
    "F64": Layout(52, 1023, 1 << 52),
    "F32": Layout(23, 127, 1 << 23),
    "F16": Layout(10, 15, 1 << 10),
    "BF16": Layout(7, 127, 1 << 7),
    "F8_E4M3": Layout(3, 7, 1),
    "F8_E5M2": Layout(2, 15, 1 << 2),
}


def power_of_two(exponent: int) -> Fraction:
    return Fraction(1 << exponent) if exponent >= 0 else Fraction(1, 1 << -exponent)


def sign_bit(dtype: DType) -> int:
    return 1 << (8 * dtype.size_bytes - 1)


@cache
def decode_one(code: int, dtype: DType) -> Fraction | None:
    """Return the value of a bit pattern, or None if it is infinite or NaN."""
    layout = LAYOUTS[dtype.name]
    size = code & (sign_bit(dtype) - 1)
    if size >= sign_bit(dtype) - layout.num_special:
        return None
    exponent, fraction = divmod(size, 1 << layout.fraction_bits)
    significand = fraction + (1 << layout.fraction_bits) * (exponent > 0)
    value = significand * power_of_two(max(exponent, 1) - layout.bias - layout.fraction_bits)
    return -value if code & sign_bit(dtype) else value


def decode(data: bytes, dtype: DType) -> list[Fraction | None]:
    return [decode_one(code, dtype) for code in split_codes(data, dtype)]


def split_codes(data: bytes, dtype: DType) -> list[int]:
    width = dtype.size_bytes
    return [int.from_bytes(data[index : index + width], "little") for index in range(0, len(data), width)]


@cache
def max_finite(dtype: DType) -> Fraction:
    value = decode_one(sign_bit(dtype) - LAYOUTS[dtype.name].num_special - 1, dtype)
    assert value is not None
    return value


def round_to_dtype(x: Fraction, dtype: DType) -> Fraction:
    """Round to the precision of `dtype`, ties to even, ignoring overflow."""
    if x == 0:
        return x
    layout = LAYOUTS[dtype.name]
    exponent = abs(x.numerator).bit_length() - x.denominator.bit_length()
    if power_of_two(exponent) > abs(x):
        exponent -= 1
    ulp = power_of_two(max(exponent, 1 - layout.bias) - layout.fraction_bits)
    return round(x / ulp) * ulp


def encode_one(x: Fraction, dtype: DType) -> bytes:
    """Encode a value that `dtype` can represent exactly. Zero is encoded as +0."""
    match dtype.name:
        case "F64":
            return struct.pack("<d", float(x))
        case "F32":
            return struct.pack("<f", float(x))
        case "F16":
            return struct.pack("<e", float(x))
        case "BF16":
            return struct.pack("<f", float(x))[2:]
        case _:
            return bytes([next(code for code in range(256) if decode_one(code, dtype) == x)])


# ---- combine ---------------------------------------------------------------------------------------------------------


def merge_exactly(case: MergeCase, column: Sequence[Fraction], base: Fraction, is_masked: bool) -> Fraction:
    """Return the exact result at one coordinate, where the inputs have the values `column`."""
    terms = [(x - base, weight) for x, weight in zip(column, case.weights, strict=True)]
    active = [(x, weight) for x, weight in terms if x != 0 or is_masked]
    match case.method:
        case Method.MEAN:
            return base + _mean(terms)
        case Method.SUM:
            return base + sum(weight * x for x, weight in terms) / Fraction(case.divisor)
        case Method.MAX_MAGNITUDE:
            return base + max((abs(x), x) for x, _ in active)[1] if active else base
        case Method.TRIMMED_MEAN:
            ends = 0 if len(active) < 3 else max(1, len(active) // 4)
            active = sorted(active)[ends : len(active) - ends]
        case Method.SIGN_ELECT:
            side = sum(weight * x for x, weight in active)
            active = [(x, weight) for x, weight in active if x * side > 0]
    return base + _mean(active) if active else base


def _mean(terms: Sequence[tuple[Fraction, int]]) -> Fraction:
    return Fraction(sum(weight * x for x, weight in terms)) / sum(weight for _, weight in terms)


def combine(case: MergeCase) -> Expected:
    columns = list(zip(*(decode(data, case.dtype) for data in case.inputs), strict=True))
    size = case.num_coordinates
    bases = [Fraction(0)] * size if case.base is None else decode(case.base, case.dtype)
    masked = [False] * size if case.mask is None else [byte != 0 for byte in case.mask]
    elements: list[bytes | None] = []
    active = nonzero = underflowed = 0
    first_overflow = -1
    for index, (column, base, is_masked) in enumerate(zip(columns, bases, masked, strict=True)):
        finite = [x for x in column if x is not None]
        if base is None or len(finite) < len(column):
            elements.append(None)
            continue
        exact = merge_exactly(case, finite, base, is_masked)
        rounded = round_to_dtype(exact, case.out_dtype)
        active += is_masked or any(x != base for x in finite)
        nonzero += rounded != 0
        underflowed += rounded == 0 and exact != 0
        if abs(rounded) > max_finite(case.out_dtype):
            first_overflow = index if first_overflow < 0 else first_overflow
            elements.append(None)
        else:
            elements.append(encode_one(rounded, case.out_dtype))
    first_nonfinite = tuple(_first_none([column[i] for column in columns]) for i in range(len(case.inputs)))
    return Expected(
        tuple(elements), Stats(active, nonzero, underflowed, first_overflow, first_nonfinite, _first_none(bases))
    )


def _first_none(values: Sequence[Fraction | None]) -> int:
    return next((index for index, x in enumerate(values) if x is None), -1)


def scan(data: bytes, dtype: DType) -> tuple[int, int, float, float]:
    """Return the fields of `ScanResult` in order."""
    values = decode(data, dtype)
    finite = [float(x) for x in values if x is not None]
    return sum(x != 0 for x in values), len(values) - len(finite), min(finite, default=0.0), max(finite, default=0.0)
