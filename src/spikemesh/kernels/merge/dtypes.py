"""The dtypes of checkpoint tensors, under their safetensors names."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class DType:
    """The element type of a tensor.

    Attributes:
        name: Safetensors name, such as "BF16".
        size_bytes: Size of one element.
        kind: Whether elements are floats, integers or booleans.
        numpy: NumPy type string, or "" if NumPy has no such type.
        code: Identifier in the compiled kernels (cpp/merge/dtypes.hpp), or None for a non-float dtype.
    """

    name: str
    size_bytes: int
    kind: Literal["float", "int", "bool"]
    numpy: str
    code: int | None = None

    @property
    def float_code(self) -> int:
        """The value of `code`. Raises `ValueError` if this is not a float dtype."""
        if self.code is None:
            raise ValueError(f"expected a float dtype, got {self.name}")
        return self.code


ALL_DTYPES: Mapping[str, DType] = {
    dtype.name: dtype
    for dtype in (
        DType("F64", 8, "float", "<f8", 0),
        DType("F32", 4, "float", "<f4", 1),
        DType("F16", 2, "float", "<f2", 2),
        DType("BF16", 2, "float", "", 3),
        DType("F8_E4M3", 1, "float", "", 4),
        DType("F8_E5M2", 1, "float", "", 5),
        DType("I64", 8, "int", "<i8"),
        DType("I32", 4, "int", "<i4"),
        DType("I16", 2, "int", "<i2"),
        DType("I8", 1, "int", "|i1"),
        DType("U64", 8, "int", "<u8"),
        DType("U32", 4, "int", "<u4"),
        DType("U16", 2, "int", "<u2"),
        DType("U8", 1, "int", "|u1"),
        DType("BOOL", 1, "bool", "|b1"),
    )
}
