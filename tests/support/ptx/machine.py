"""Execute a kernel: start its threads, and decide which of them run which instruction next."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from tests.support.ptx.errors import KernelError
from tests.support.ptx.instructions import Effect, Reader, decode, make_reader
from tests.support.ptx.memory import WARP_SIZE, Array
from tests.support.ptx.observer import Observer
from tests.support.ptx.parser import SPECIAL_REGISTERS, Code, Instruction, parse
from tests.support.ptx.threads import Threads


class Step(NamedTuple):
    """A decoded instruction. It either has an effect, or jumps to the index `target`."""

    instruction: Instruction
    read_guard: Reader | None
    effect: Effect | None
    target: int | None


@dataclass(frozen=True)
class Kernel:
    """A compiled kernel.

    Attributes:
        name: What error messages call it.
        ptx: Its code.
        argument_names: The arguments that it takes at run time, in order. The others were compiled into the code.
        num_warps: The warps per program.
        shared_bytes: The shared memory per program.
    """

    name: str
    ptx: str
    argument_names: tuple[str, ...]
    num_warps: int
    shared_bytes: int

    @cached_property
    def code(self) -> Code:
        return parse(self.ptx)

    @cached_property
    def steps(self) -> list[Step]:
        """All instructions are decoded before the first one runs, so an unknown one cannot hide in a rare branch."""
        steps = []
        for instruction in self.code.instructions:
            read_guard = None if instruction.guard is None else make_reader(instruction.guard, "pred")
            if instruction.mnemonic in ("bra", "bra.uni"):
                steps.append(Step(instruction, read_guard, None, target=instruction.operands[0]))
            elif instruction.mnemonic == "ret":
                steps.append(Step(instruction, read_guard, None, target=len(self.code.instructions)))
            else:
                steps.append(Step(instruction, read_guard, decode(instruction), target=None))
        return steps


def execute(
    kernel: Kernel,
    grid: Sequence[int],
    arguments: Mapping[str, Any],
    *,
    programs: Sequence[int] | Sequence[Sequence[int]] | None = None,
    observer: Observer | None = None,
) -> None:
    """Run a kernel, which changes the tensors among its arguments in place.

    Args:
        kernel: The result of `compile_kernel`.
        grid: The number of programs along each axis.
        arguments: Numbers and CPU tensors by name. A `meta` tensor stands for zeros.
        programs: The programs to run, by default all. Each is a tuple of IDs along the axes, or one number that counts
            through the grid with the first axis changing fastest.
        observer: Is told about each instruction and each access to global memory.

    Raises:
        KernelError: The kernel did something whose outcome is undefined on a GPU.
        UnknownInstructionError: The emulator does not implement one of the kernel's instructions.
    """
    chosen = np.arange(math.prod(grid)) if programs is None else np.array(programs)
    if chosen.ndim == 2:
        chosen = np.ravel_multi_index(tuple(chosen.T), tuple(grid), order="F")
    tensors = {name: arguments[name] for name in kernel.argument_names if isinstance(arguments[name], Tensor)}
    threads = Threads(len(chosen), kernel.num_warps * WARP_SIZE, kernel.shared_bytes, tensors, observer)
    _set_special_registers(threads, grid, chosen)

    # Triton appends parameters for scratch memory. They stay poisoned, because no kernel should need them.
    for parameter, name in zip(kernel.code.parameters, kernel.argument_names, strict=False):
        value = threads.global_memory.pointers.get(name, arguments[name])
        bits = np.float32(value).view(np.uint32) if isinstance(value, float) else value
        threads.registers.fill(parameter, int(bits))

    with np.errstate(all="ignore"):  # Overflows and NaNs are ordinary results on a GPU.
        _run(kernel, threads, observer)


def _set_special_registers(threads: Threads, grid: Sequence[int], programs: Array) -> None:
    """Tell each thread where it is. PTX calls a program a CTA."""
    per_program = threads.clock.threads_per_program
    sizes = (*grid, 1, 1)[:3]
    ids = np.unravel_index(programs.repeat(per_program), sizes, order="F")
    threads.write(SPECIAL_REGISTERS["%tid.x"], threads.numbers % per_program)
    threads.write(SPECIAL_REGISTERS["%laneid"], threads.numbers % WARP_SIZE)
    threads.registers.fill(SPECIAL_REGISTERS["%ntid.x"], per_program)
    for axis, size, id_along_axis in zip("xyz", sizes, ids, strict=True):
        threads.write(SPECIAL_REGISTERS[f"%ctaid.{axis}"], id_along_axis)
        threads.registers.fill(SPECIAL_REGISTERS[f"%nctaid.{axis}"], size)


def _run(kernel: Kernel, threads: Threads, observer: Observer | None) -> None:
    """Always advance the threads that are furthest behind, so that those which a branch has separated meet again."""
    steps = kernel.steps
    end = len(steps)
    positions = np.zeros(len(threads.numbers), np.int64)  # The index of each thread's next instruction.
    while (start := int(positions.min())) < end:
        group = positions == start
        stop = int(positions.min(where=~group, initial=end))  # Other threads wait there.
        if group.all():
            group = threads.everyone

        for index in range(start, stop):
            instruction, read_guard, effect, target = steps[index]
            if observer is not None:
                observer.on_instruction(instruction, group)
            threads.active = group if read_guard is None else group & read_guard(threads)
            if effect is None:
                positions[group] = index + 1
                positions[threads.active] = target
                break
            try:
                if read_guard is None or threads.active.any():
                    effect(threads)
            except KernelError as error:
                raise KernelError(f"{error}, in {kernel.name} at {instruction}") from None
        else:
            positions[group] = stop
