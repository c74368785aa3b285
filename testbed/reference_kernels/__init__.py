"""NumPy implementations of the compiled kernels, which the tests compare with every instruction set bit for bit.

Each function has the same name, arguments and results as its counterpart in the compiled module.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest import mock

from testbed.reference_kernels import delta

REFERENCES = {"spikemesh.kernels.delta.delta": delta}
"""The modules that call compiled kernels, each with the reference that can take the compiled module's place."""


@contextmanager
def use_reference_kernels() -> Iterator[None]:
    """Make the modules in `REFERENCES` call their reference implementations within this block."""
    with ExitStack() as stack:
        for module, reference in REFERENCES.items():
            stack.enter_context(mock.patch(f"{module}.native", reference))
        yield
