"""Turn the text of a PTX kernel into a list of instructions. This module knows their syntax, but not their meaning."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any, NamedTuple

from tests.support.ptx.errors import UnknownInstructionError

POISON = 0x7FFF_7FFF_7FFF_7FFF
"""What a register holds before its first write. These bits are a NaN in every float type, and a wild address."""


class Register(NamedTuple):
    """A variable that each thread has its own copy of. A predicate has one bit."""

    name: str
    num_bits: int
    initial_value: int = POISON


class Address(NamedTuple):
    """The operand `[base + offset]`."""

    base: Register | int
    offset: int


class Negated(NamedTuple):
    """The operand `!predicate`."""

    predicate: Register


@dataclass(frozen=True, eq=False)
class Instruction:
    """One statement, such as `@%p1 ld.global.v2.b32 {%r1, %r2}, [%rd1 + 8]`.

    Attributes:
        index: Its position in the kernel.
        mnemonic: The opcode with its modifiers and types, such as "ld.global.v2.b32".
        operands: Destinations come first. Each is a `Register`, an `Address`, a `Negated` predicate, the bits of a
            constant as an `int`, or a list for `{a, b}`. A label has become the index of its instruction.
        guard: The predicate that selects the threads in which it takes effect, or None for all.
        text: The statement as it was written.
        source: The file and line of the Triton code that it was compiled from.
    """

    index: int
    mnemonic: str
    operands: list[Any]
    guard: Register | Negated | None
    text: str
    source: str

    @property
    def opcode(self) -> str:
        return self.mnemonic.partition(".")[0]

    def __str__(self) -> str:
        return f"`{self.text}` ({self.source})"


class Code(NamedTuple):
    """A kernel's parameters in order, and its instructions."""

    parameters: list[Register]
    instructions: list[Instruction]


SPECIAL_REGISTERS = {
    name: Register(name, 32)
    for name in ("%tid.x", "%ntid.x", "%laneid", *(f"%{kind}.{axis}" for kind in ("ctaid", "nctaid") for axis in "xyz"))
}

# Triton has a single array in shared memory, so its address is 0. The name `_` discards a result.
_PREDEFINED = {**SPECIAL_REGISTERS, "global_smem": 0, "_": Register("_", 64)}

# Directives without a semicolon, labels, and statements. The braces around inline assembly match none of them.
_ITEM = re.compile(r"\.loc\s+(?P<file>\d+)\s+(?P<line>\d+).*|(?P<label>[$\w]+):(?!:)|(?P<statement>[@.\w][^;]*);")
_STATEMENT = re.compile(r"(?:@(?P<guard>\S+) )?(?P<mnemonic>\S+) ?(?P<operands>.*)")
_OPERAND = re.compile(r"\{[^}]*\}|[^,\s][^,]*")


def parse(ptx: str) -> Code:
    """Parse a module that has one kernel.

    Raises:
        UnknownInstructionError: A statement has an operand that is not understood.
    """
    ptx = re.sub(r"//.*", "", ptx)
    files = {number: PurePath(path).name for number, path in re.findall(r'\.file\s+(\d+)\s+"([^"]*)"', ptx)}
    header, _, body = ptx.partition(".entry")[2].partition("{")
    body = re.split(r"\.file|\.section", body)[0]  # Only information for debuggers follows.
    items = list(_ITEM.finditer(body))

    parameters = [Register(name, int(bits)) for bits, name in re.findall(r"\.param \.[a-z](\d+)[^,)]* (\w+)", header)]
    names: dict[str, Register | int] = {**_PREDEFINED, **_find_labels(items)}
    names.update((parameter.name, parameter) for parameter in parameters)

    instructions: list[Instruction] = []
    source = "unknown line"
    for item in items:
        text = " ".join((item["statement"] or "").split())
        if item["line"]:
            source = f"{files[item['file']]}:{item['line']}"
        elif text.startswith(".reg"):
            names.update((register.name, register) for register in _declare_registers(text))
        elif _is_instruction(item):
            instructions.append(_parse_instruction(len(instructions), text, source, names))
    return Code(parameters, instructions)


def _is_instruction(item: re.Match[str]) -> bool:
    return item["statement"] is not None and not item["statement"].startswith((".reg", ".pragma"))


def _find_labels(items: list[re.Match[str]]) -> dict[str, int]:
    """Return the index of the instruction that follows each label."""
    labels = {}
    index = 0
    for item in items:
        if item["label"]:
            labels[item["label"]] = index
        index += _is_instruction(item)
    return labels


def _declare_registers(text: str) -> list[Register]:
    """Parse `.reg .b16 low, high`, or `.reg .b32 %r<3>`, which declares %r0, %r1 and %r2."""
    kind, _, declarations = text.removeprefix(".reg").strip(" .").partition(" ")
    num_bits = 1 if kind == "pred" else int(kind.lstrip("bfsu"))
    names = []
    for name, count in re.findall(r"([%\w]+)(?:<(\d+)>)?", declarations):
        names += [f"{name}{number}" for number in range(int(count))] if count else [name]
    return [Register(name, num_bits) for name in names]


def _parse_instruction(index: int, text: str, source: str, names: dict[str, Register | int]) -> Instruction:
    parts = _STATEMENT.fullmatch(text)
    assert parts is not None
    try:
        guard = _parse_operand(parts["guard"], names) if parts["guard"] else None
        operands = [_parse_operand(operand, names) for operand in _OPERAND.findall(parts["operands"])]
    except ValueError:
        raise UnknownInstructionError(f"the emulator does not know an operand of `{text}` ({source})") from None
    return Instruction(index, parts["mnemonic"], operands, guard, text, source)


def _parse_operand(text: str, names: dict[str, Register | int]) -> Any:
    text = text.strip()
    if text in names:
        return names[text]
    if text.startswith("{"):
        return [_parse_operand(part, names) for part in text.strip("{}").split(",")]
    if text.startswith("["):
        base, _, offset = text.strip("[]").partition("+")
        return Address(_parse_operand(base, names), int(offset or 0))
    if text.startswith("!"):
        return Negated(_parse_operand(text[1:], names))
    if text.lower().startswith(("0f", "0d")):  # The bits of a float32 or a float64.
        return int(text[2:], 16)
    return int(text.removesuffix("U"), 0)
