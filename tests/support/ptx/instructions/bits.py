"""Instructions that copy, combine and rearrange bits within a thread."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from tests.support.ptx.instructions.decoding import (
    INTEGER,
    Effect,
    Operands,
    count_bits,
    decodes,
    elementwise,
    in_sequence,
    uniform,
)
from tests.support.ptx.memory import Array

LOGIC: dict[str, Callable[..., Array]] = {
    "and": np.bitwise_and,
    "or": np.bitwise_or,
    "xor": np.bitwise_xor,
    "not": np.invert,
}


@decodes(rf"mov\.(?P<kind>pred|f32|f64|{INTEGER})")
def move(operands: Operands, kind: str) -> Effect:
    """Copy a register, split it into the parts `{low, high}`, or join such parts."""
    destination, source = operands
    if not isinstance(destination, list) and not isinstance(source, list):
        return uniform(lambda x: x, operands, kind)

    parts = source if isinstance(source, list) else destination
    part_bits = count_bits(kind) // len(parts)
    part_kind = f"b{part_bits}"

    def join(*values: Array) -> Array:
        return np.stack(values, axis=1).view(f"uint{count_bits(kind)}").ravel()

    def extract(index: int) -> Effect:
        return elementwise(lambda x: x >> (index * part_bits), [parts[index], source], part_kind, [kind])

    if parts is source:
        return elementwise(join, [destination, *parts], kind, [part_kind] * len(parts))
    return in_sequence([extract(index) for index in range(len(parts))])


@decodes(rf"selp\.(?P<kind>f32|f64|{INTEGER})")
def select(operands: Operands, kind: str) -> Effect:
    return elementwise(lambda a, b, condition: np.where(condition, a, b), operands, kind, [kind, kind, "pred"])


@decodes(rf"(?P<name>{'|'.join(LOGIC)})\.(?P<kind>pred|{INTEGER})")
def logic(operands: Operands, name: str, kind: str) -> Effect:
    return uniform(LOGIC[name], operands, kind)


@decodes(rf"(?P<name>shl|shr)\.(?P<kind>{INTEGER})")
def shift(operands: Operands, name: str, kind: str) -> Effect:
    """In NumPy as in PTX, a shift by the whole width or more leaves only zeros, or copies of the sign."""
    function = np.left_shift if name == "shl" else np.right_shift
    return elementwise(lambda x, n: function(x, np.minimum(n, 64).astype(x.dtype)), operands, kind, [kind, "u32"])


@decodes(r"bfe\.(?P<kind>[su](?:32|64))")
def extract_bit_field(operands: Operands, kind: str) -> Effect:
    def function(x: Array, start: Array, length: Array) -> Array:
        # Shifting the field to the top and back fills the other bits with zeros, or with its sign.
        unused = (count_bits(kind) - np.minimum(length, count_bits(kind))).astype(x.dtype)
        return x >> start.astype(x.dtype) << unused >> unused

    return elementwise(function, operands, kind, [kind, "u8", "u8"])
