"""Run the fused kernels without a GPU, by emulating the PTX (NVIDIA's virtual assembly) that Triton compiles them to.

    with emulate(75):  # The compute capability of a T4.
        events, v = fused_lif(x, v, beta, threshold, 2.0, 1)

Each register is a NumPy vector with one entry per thread, so an instruction runs for a whole grid at once. What a GPU
would let pass silently raises a `KernelError` here: an access that is out of bounds or misaligned, a read of shared
memory that nobody has written, and a data race.

It has limits. The race detector remembers only the latest instruction that read an address, and accepts a store that
changes nothing, so it can miss a race. Approximate instructions such as `ex2.approx` have errors of a GPU's size, but
not the same bits. And a GPU does not run PTX itself, but what NVIDIA's assembler makes of it.

Read `compiler.py`, `parser.py` and `machine.py` in this order. The emulator knows little more than the instructions
that our kernels compile to. To add one, see `instructions/decoding.py`.
"""

from tests.support.ptx.compiler import Launch, compile_kernel, emulate, intercept_launches
from tests.support.ptx.errors import KernelError, UnknownInstructionError
from tests.support.ptx.machine import Kernel, execute
from tests.support.ptx.memory import materialize
from tests.support.ptx.observer import Access, Observer
from tests.support.ptx.parser import Instruction

__all__ = [
    "Access",
    "Instruction",
    "Kernel",
    "KernelError",
    "Launch",
    "Observer",
    "UnknownInstructionError",
    "compile_kernel",
    "emulate",
    "execute",
    "intercept_launches",
    "materialize",
]
