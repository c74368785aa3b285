"""A slow but exact reference implementation of merging, which works on one element at a time in fractions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction

from spikemesh.kernels import ALL_DTYPES


@dataclass(frozen=True)
class Format:
    """A binary floating-point format: its size, mantissa bits, exponent bias and largest finite bit pattern."""

    num_bytes: int
    mantissa: int
    bias: int
    largest: int

    def value(self, bits: int) -> Fraction:
        sign = -1 if bits >> (8 * self.num_bytes - 1) else 1
        bits &= (1 << (8 * self.num_bytes - 1)) - 1
        exponent = bits >> self.mantissa
        rest = bits & ((1 << self.mantissa) - 1)
        if exponent:
            rest |= 1 << self.mantissa
        return sign * rest * Fraction(2) ** (max(exponent, 1) - self.bias - self.mantissa)

    def is_finite(self, bits: int) -> bool:
        return bits & ((1 << (8 * self.num_bytes - 1)) - 1) <= self.largest

    def nearest(self, value: Fraction) -> int:
        """Round to nearest even and return the bits. Zero is always +0. Raise `OverflowError` if out of range."""
        if value == 0:
            return 0
        size = abs(value)
        exponent = 1
        while size >= Fraction(2) ** (exponent + 1 - self.bias):
            exponent += 1
        units = round(size / Fraction(2) ** (exponent - self.bias - self.mantissa))
        bits = ((exponent - 1) << self.mantissa) + units  # rounding up carries into the exponent
        if bits > self.largest:
            raise OverflowError
        return bits | (1 << (8 * self.num_bytes - 1) if value < 0 and bits else 0)


FORMATS = {
    "F64": Format(8, 52, 1023, 0x7FEFFFFFFFFFFFFF),
    "F32": Format(4, 23, 127, 0x7F7FFFFF),
    "F16": Format(2, 10, 15, 0x7BFF),
    "BF16": Format(2, 7, 127, 0x7F7F),
    "F8_E4M3": Format(1, 3, 7, 0x7E),
    "F8_E5M2": Format(1, 2, 15, 0x7B),
}


def decode(element: str, data: bytes) -> list[Fraction]:
    float_format = FORMATS[element]
    return [
        float_format.value(int.from_bytes(data[offset : offset + float_format.num_bytes], "little"))
        for offset in range(0, len(data), float_format.num_bytes)
    ]


def encode(element: str, values: Sequence[Fraction]) -> bytes:
    float_format = FORMATS[element]
    return b"".join(float_format.nearest(value).to_bytes(float_format.num_bytes, "little") for value in values)


def is_nonzero(element: str, data: bytes) -> list[bool]:
    """Return whether each element of a mask of any dtype is nonzero."""
    if element in FORMATS:
        return [value != 0 for value in decode(element, data)]
    width = ALL_DTYPES[element].size_bytes
    return [any(data[offset : offset + width]) for offset in range(0, len(data), width)]


def combine(
    method: str,
    values: Sequence[Fraction],
    weights: Sequence[Fraction],
    base: Fraction = Fraction(0),
    masked: bool = False,
) -> Fraction:
    """Merge one element with a method as `kernels.Method` defines it."""
    terms = [(value - base, weight) for value, weight in zip(values, weights, strict=True)]
    active = [term for term in terms if masked or term[0] != 0]
    if not active:
        return base
    if method == "sum":
        return base + sum(weight * value for value, weight in terms)
    if method == "mean":
        return base + _mean(terms)
    if method == "max-magnitude":
        return base + max((value for value, _ in active), key=lambda value: (abs(value), value))
    if method == "trimmed-mean":
        num_trimmed = 0 if len(active) < 3 else max(1, len(active) // 4)
        active = sorted(active)[num_trimmed : len(active) - num_trimmed]
    if method == "sign-elect":
        side = sum(weight * value for value, weight in active)
        active = [term for term in active if term[0] * side > 0]
    return base + (_mean(active) if active else 0)


def _mean(terms: Sequence[tuple[Fraction, Fraction]]) -> Fraction:
    return sum(weight * value for value, weight in terms) / sum((weight for _, weight in terms), Fraction(0))
