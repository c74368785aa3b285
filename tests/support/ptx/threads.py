"""The state that instructions work on: the registers of all threads, and their memory."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from torch import Tensor

from tests.support.ptx.memory import Array, Clock, GlobalMemory, SharedMemory
from tests.support.ptx.observer import Observer
from tests.support.ptx.parser import Register

UNSIGNED: dict[int, np.dtype] = {1: np.dtype(bool)} | {bits: np.dtype(f"uint{bits}") for bits in (8, 16, 32, 64)}
"""The dtype that holds a given number of bits."""


class Registers(dict[Register, Array]):
    """The bits of each register in all threads. An array is never changed, so that registers can share it."""

    def __init__(self, num_threads: int) -> None:
        self._num_threads = num_threads

    def __missing__(self, register: Register) -> Array:
        self.fill(register, register.initial_value)
        return self[register]

    def fill(self, register: Register, value: int) -> None:
        self[register] = np.full(self._num_threads, value % (1 << register.num_bits), UNSIGNED[register.num_bits])


class Threads:
    """All threads of the programs that are executed.

    Attributes:
        numbers: The numbers from 0 to the last thread.
        everyone: A mask of all threads. Instructions skip the masking if `active` is this very object.
        active: The mask of the threads that execute the current instruction.
    """

    def __init__(
        self,
        num_programs: int,
        per_program: int,
        shared_bytes: int,
        tensors: Mapping[str, Tensor],
        observer: Observer | None,
    ) -> None:
        self.numbers = np.arange(num_programs * per_program)
        self.everyone = np.ones(len(self.numbers), bool)
        self.active: Array = self.everyone
        self.registers = Registers(len(self.numbers))
        self.clock = Clock(num_programs, per_program)
        self.shared_memory = SharedMemory(num_programs, shared_bytes, self.clock)
        self.global_memory = GlobalMemory(tensors, self.clock, observer)

    def select(self, values: Array) -> Array:
        """Return the entries of the active threads."""
        return values if self.active is self.everyone else values[self.active]

    def write(self, register: Register, values: Array) -> None:
        """Set a register in the active threads, given an integer for every thread. Signed ones are sign-extended."""
        bits = values.astype(UNSIGNED[register.num_bits], copy=False)
        if self.active is not self.everyone:
            bits = np.where(self.active, bits, self.registers[register])
        self.registers[register] = bits

    def write_selected(self, register: Register, values: Array) -> None:
        """Set a register in the active threads, given an integer for each of them."""
        bits = self.registers[register].copy()
        bits[self.active] = values
        self.registers[register] = bits
