"""How a test or a benchmark watches a kernel. The emulator itself counts nothing."""

from __future__ import annotations

from enum import StrEnum
from typing import Protocol

import numpy as np

from tests.support.ptx.parser import Instruction


class Access(StrEnum):
    """What an instruction does with memory."""

    LOAD = "load"
    STORE = "store"
    ATOMIC = "atomic"


class Observer(Protocol):
    """Watches an execution. Threads are numbered by program, in the order of execution, and then by their ID."""

    def on_instruction(self, instruction: Instruction, active: np.ndarray) -> None:
        """The threads in the mask `active` have reached an instruction. A GPU issues it even if its guard is false."""

    def on_global_access(
        self, argument: str, kind: Access, threads: np.ndarray, offsets: np.ndarray, num_bytes: int
    ) -> None:
        """Each of the numbered `threads` accesses `num_bytes` bytes of a tensor.

        The `offsets` are in bytes from the start of the tensor's storage, which a GPU aligns to 256 bytes.
        """
