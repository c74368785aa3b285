"""Turn an instruction into a function that executes it, so that a loop does not interpret the same text again.

A *decoder* states the mnemonics that it implements as a regular expression. It receives the instruction's operands, and
the expression's named groups as keywords:

    @decodes(rf"popc\\.(?P<kind>b32|b64)")
    def count_ones(operands: Operands, kind: str) -> Effect:
        return elementwise(np.bitwise_count, operands, "u32", [kind])

A modifier that no expression lists is an error, and so it cannot be ignored by accident. A *kind* is a type of PTX.
Registers hold only bits, and each instruction says which kind of number they are.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

import numpy as np

from tests.support.ptx.errors import UnknownInstructionError
from tests.support.ptx.memory import Array
from tests.support.ptx.parser import Instruction, Negated, Register
from tests.support.ptx.threads import UNSIGNED, Threads

Operands = list[Any]
Effect = Callable[[Threads], None]
Reader = Callable[[Threads], Array]
Decoder = Callable[..., Effect]

INTEGER = "[bsu](?:8|16|32|64)"
FLOAT = "f32|f64|b?f16"

_decoders: list[tuple[re.Pattern[str], Decoder]] = []


def decodes(pattern: str) -> Callable[[Decoder], Decoder]:
    """Register a decoder for the mnemonics that match `pattern`."""

    def register(decoder: Decoder) -> Decoder:
        _decoders.append((re.compile(pattern), decoder))
        return decoder

    return register


def decode(instruction: Instruction) -> Effect:
    """Return the function that executes an instruction in the active threads."""
    decoder = _find_decoder(instruction.mnemonic)
    if decoder is None:
        raise UnknownInstructionError(f"the emulator does not know {instruction}. Add it to {__package__}.")
    return decoder(instruction.operands)


@cache
def _find_decoder(mnemonic: str) -> Decoder | None:
    for pattern, decoder in _decoders:
        if match := pattern.fullmatch(mnemonic):
            return partial(decoder, **match.groupdict())
    return None


@cache
def count_bits(kind: str) -> int:
    """Return the width of a kind."""
    if kind == "pred":
        return 1
    return int(kind.lstrip("bfsu"))


@cache
def find_dtype(kind: str) -> np.dtype:
    """Return the dtype of a kind that NumPy has too."""
    if kind == "pred":
        return np.dtype(bool)
    letter = {"b": "u", "u": "u", "s": "i", "f": "f"}[kind[0]]
    return np.dtype(f"{letter}{count_bits(kind) // 8}")


@cache
def find_conversions(kind: str) -> tuple[Callable[[Array], Array], Callable[[Array], Array]]:
    """Return the functions from bits to numbers, and from numbers back to the integers that a register can take."""
    if kind == "bf16":  # NumPy lacks this type, which is the upper half of a float32.
        return lambda bits: (bits.astype(np.uint32) << 16).view(np.float32), _round_to_bfloat16
    dtype = find_dtype(kind)
    integer = UNSIGNED[count_bits(kind)] if dtype.kind == "f" else dtype
    return lambda bits: bits.view(dtype), lambda numbers: numbers.astype(dtype, copy=False).view(integer)


def _round_to_bfloat16(numbers: Array) -> Array:
    """Round to the nearest value, and to the even one in a tie."""
    bits = numbers.astype(np.float32).view(np.uint32)
    rounded = (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16
    return np.where(np.isnan(numbers), 0x7FFF, rounded).astype(np.uint16)


def make_reader(operand: Register | Negated | int, kind: str) -> Reader:
    """Return a function that gives an operand's value in every thread."""
    if isinstance(operand, Negated):
        read = make_reader(operand.predicate, kind)
        return lambda threads: ~read(threads)
    num_bits = count_bits(kind)
    register = Register("constant", num_bits, operand) if isinstance(operand, int) else operand
    to_numbers, _ = find_conversions(kind)
    if register.num_bits == num_bits:
        return lambda threads: to_numbers(threads.registers[register])
    return lambda threads: to_numbers(threads.registers[register].astype(UNSIGNED[num_bits]))


def elementwise(function: Callable[..., Array], operands: Operands, result: str, sources: Sequence[str]) -> Effect:
    """Return the effect `operands[0] = function(*operands[1:])`, given the kinds of the result and of the sources."""
    destination = operands[0]
    readers = [make_reader(operand, kind) for operand, kind in zip(operands[1:], sources, strict=True)]
    _, to_bits = find_conversions(result)

    def effect(threads: Threads) -> None:
        threads.write(destination, to_bits(function(*[read(threads) for read in readers])))

    return effect


def uniform(function: Callable[..., Array], operands: Operands, kind: str) -> Effect:
    """Like `elementwise`, for operands that are all of one kind."""
    return elementwise(function, operands, kind, [kind] * (len(operands) - 1))


def in_sequence(effects: Sequence[Effect]) -> Effect:
    """Combine the effects of an instruction that has several destinations."""

    def run_all(threads: Threads) -> None:
        for effect in effects:
            effect(threads)

    return run_all
