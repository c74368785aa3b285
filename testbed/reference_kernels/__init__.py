"""NumPy implementations of the compiled kernels, which the tests compare with every instruction set bit for bit.

Each function has the same name, arguments and results as its counterpart in the compiled module.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from unittest import mock

from testbed.reference_kernels import delta


def use_reference_kernels() -> AbstractContextManager[object]:
    """Replace the compiled kernels for deltas with their reference implementations within a block."""
    return mock.patch("spikemesh.kernels.delta.delta.native", delta)
