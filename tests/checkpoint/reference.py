"""Exact values of tensors and of their merges, by the names that checkpoints use. The kernels' oracle computes them."""

from __future__ import annotations

from collections.abc import Sequence
from fractions import Fraction
from types import SimpleNamespace

from spikemesh.kernels import ALL_DTYPES, Method
from tests.kernels.merge import oracle


class Format:
    """A binary floating-point format: its size, mantissa bits and largest finite bit pattern."""

    def __init__(self, element: str) -> None:
        self.dtype = ALL_DTYPES[element]
        self.num_bytes = self.dtype.size_bytes
        self.mantissa = oracle.LAYOUTS[element].fraction_bits
        self.largest = self.nearest(oracle.max_finite(self.dtype))

    def is_finite(self, bits: int) -> bool:
        return oracle.decode_one(bits, self.dtype) is not None

    def nearest(self, value: Fraction) -> int:
        """Round to nearest even and return the bits. Zero is always +0. Raise `OverflowError` if out of range."""
        rounded = oracle.round_to_dtype(value, self.dtype)
        if abs(rounded) > oracle.max_finite(self.dtype):
            raise OverflowError
        return int.from_bytes(oracle.encode_one(rounded, self.dtype), "little")


FORMATS = {element: Format(element) for element in oracle.LAYOUTS}


def decode(element: str, data: bytes) -> list[Fraction]:
    return oracle.decode(data, ALL_DTYPES[element])


def encode(element: str, values: Sequence[Fraction]) -> bytes:
    float_format = FORMATS[element]
    return b"".join(float_format.nearest(value).to_bytes(float_format.num_bytes, "little") for value in values)


def is_nonzero(element: str, data: bytes) -> list[bool]:
    """Return whether each element of a mask of any dtype is nonzero."""
    values = decode(element, data) if element in FORMATS else oracle.split_codes(data, ALL_DTYPES[element])
    return [value != 0 for value in values]


def combine(method: str, values: Sequence[Fraction], weights: list[Fraction], base: Fraction, masked: bool) -> Fraction:
    """Merge one element."""
    settings = SimpleNamespace(method=Method[method.upper().replace("-", "_")], weights=weights, divisor=1)
    return oracle.merge_exactly(settings, values, base, masked)
