"""Arithmetic, comparisons, and conversions between kinds of numbers."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from tests.support.ptx.instructions.decoding import (
    FLOAT,
    INTEGER,
    Effect,
    Operands,
    count_bits,
    decodes,
    elementwise,
    find_conversions,
    find_dtype,
    uniform,
)
from tests.support.ptx.memory import Array

Function = Callable[..., Array]

INTEGER_OPERATIONS: dict[str, Function] = {
    "add": np.add,
    "sub": np.subtract,
    "mul.lo": np.multiply,
    "mad.lo": lambda a, b, c: a * b + c,
    "div": lambda a, b: (a - np.fmod(a, b)) // b,  # As in C, the quotient is rounded toward zero.
    "rem": np.fmod,
    "neg": np.negative,
    "abs": np.abs,
    "min": np.minimum,
    "max": np.maximum,
}


@decodes(rf"(?P<name>{'|'.join(INTEGER_OPERATIONS)})\.(?P<kind>{INTEGER})")
def integer_operation(operands: Operands, name: str, kind: str) -> Effect:
    return uniform(INTEGER_OPERATIONS[name], operands, kind)


@decodes(r"(?:mul|mad)\.wide\.(?P<kind>[su](?:16|32))")
def multiply_wide(operands: Operands, kind: str) -> Effect:
    """The product has twice as many bits as the factors. `mad` adds a third operand to it."""
    wide = f"{kind[0]}{2 * count_bits(kind)}"
    dtype = find_dtype(wide)
    sources = [kind, kind, wide][: len(operands) - 1]
    return elementwise(lambda a, b, c=0: a.astype(dtype) * b + c, operands, wide, sources)


def _approximate(function: Function) -> Function:
    """A GPU computes these functions with an error in the last bit, so no kernel may rely on that bit."""
    return lambda x: (function(x).view(np.uint32) & ~np.uint32(1)).view(np.float32)


def _divide_approximately(a: Array, b: Array) -> Array:
    """A GPU multiplies by the rounded reciprocal, so even `a / a` need not be 1."""
    mantissa, exponent = np.frexp(b)
    return np.ldexp(a.astype(np.float64) * np.reciprocal(mantissa), -exponent)


FLOAT_OPERATIONS: dict[str, Function] = {
    "add": np.add,
    "sub": np.subtract,
    "mul": np.multiply,
    "fma": lambda a, b, c: a.astype(np.float64) * b + c,  # The product is not rounded.
    "div": np.divide,
    "rcp": np.reciprocal,
    "sqrt": np.sqrt,
    "neg": np.negative,
    "abs": np.abs,
    "min": np.fmin,
    "max": np.fmax,
}

APPROXIMATIONS: dict[str, Function] = {
    "div.full": _divide_approximately,
    "div.approx": _divide_approximately,
    "ex2.approx": _approximate(np.exp2),
    "lg2.approx": _approximate(np.log2),
    "rcp.approx": _approximate(np.reciprocal),
    "sqrt.approx": _approximate(np.sqrt),
    "rsqrt.approx": _approximate(lambda x: 1 / np.sqrt(x)),
}


@decodes(rf"(?P<name>{'|'.join(FLOAT_OPERATIONS)})(?:\.rn)?(?P<ftz>\.ftz)?\.(?P<kind>{FLOAT})")
@decodes(rf"(?P<name>{'|'.join(APPROXIMATIONS)})(?P<ftz>\.ftz)?\.(?P<kind>f32)")
def float_operation(operands: Operands, name: str, ftz: str | None, kind: str) -> Effect:
    """The modifier `rn` rounds to the nearest value, as NumPy does."""
    function = (FLOAT_OPERATIONS | APPROXIMATIONS)[name]
    return uniform(_flush_to_zero(function) if ftz else function, operands, kind)


def _flush_to_zero(function: Function) -> Function:
    """The modifier `ftz` replaces subnormal inputs and results with zero."""

    def flush(x: Array) -> Array:
        return x * (np.abs(x) >= np.finfo(np.float32).smallest_normal)

    return lambda *inputs: flush(function(*map(flush, inputs)))


COMPARISONS: dict[str, Function] = {
    "eq": np.equal,
    "ne": lambda a, b: (a < b) | (a > b),  # Like the others, this is false for a NaN.
    "lt": np.less,
    "le": np.less_equal,
    "gt": np.greater,
    "ge": np.greater_equal,
}


@decodes(rf"setp\.(?P<name>{'|'.join(COMPARISONS)})\.(?P<kind>{INTEGER}|{FLOAT})")
def compare(operands: Operands, name: str, kind: str) -> Effect:
    return elementwise(COMPARISONS[name], operands, "pred", [kind, kind])


@decodes(rf"cvt\.(?P<result>{INTEGER})\.(?P<source>{INTEGER})")
@decodes(rf"cvt(?:\.rn)?\.(?P<result>f32|f64|b?f16)\.(?P<source>{INTEGER}|{FLOAT})")
def convert(operands: Operands, result: str, source: str) -> Effect:
    return elementwise(lambda x: x, operands, result, [source])


@decodes(r"cvt\.rn\.(?P<kind>b?f16)x2\.f32")
def convert_pair(operands: Operands, kind: str) -> Effect:
    """The first source goes into the upper half of the register."""
    _, to_bits = find_conversions(kind)

    def pack(upper: Array, lower: Array) -> Array:
        return to_bits(upper).astype(np.uint32) << 16 | to_bits(lower)

    return elementwise(pack, operands, "b32", ["f32", "f32"])


ROUNDINGS: dict[str, Function] = {"rni": np.rint, "rzi": np.trunc, "rmi": np.floor, "rpi": np.ceil}


@decodes(rf"cvt\.(?P<name>r[nzmp]i)(?P<ftz>\.ftz)?\.(?P<result>{FLOAT})\.(?P<source>{FLOAT})")
def round_to_integer(operands: Operands, name: str, ftz: str | None, result: str, source: str) -> Effect:
    function = _flush_to_zero(ROUNDINGS[name]) if ftz else ROUNDINGS[name]
    return elementwise(function, operands, result, [source])
