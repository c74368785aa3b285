"""What each instruction does, following NVIDIA's manual "Parallel Thread Execution ISA".

Importing a module here registers its instructions with `decode`.
"""

from tests.support.ptx.instructions import arithmetic, bits, collective, transfers
from tests.support.ptx.instructions.decoding import Effect, Reader, decode, make_reader

__all__ = ["Effect", "Reader", "arithmetic", "bits", "collective", "decode", "make_reader", "transfers"]
