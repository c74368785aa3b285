"""Choose between the compiled (C++) kernels and their slower NumPy reference implementations.

Importing this module logs a warning if the compiled kernels are missing.
"""

from __future__ import annotations

import logging
import os
from importlib import import_module
from typing import Any

import numpy.typing as npt

native: Any = None
"""The compiled module, or None if it was not built or `SPIKEMESH_KERNELS=numpy` is set."""

instruction_set: str = "numpy"
"""The instruction set in use: "avx512", "avx2" or "generic", or "numpy" for the reference implementations.

It defaults to the best set that the CPU supports. Set the environment variable `SPIKEMESH_KERNELS` to choose another.
"""

_requested = os.environ.get("SPIKEMESH_KERNELS", "")
if _requested != "numpy":
    try:
        native = import_module("spikemesh.kernels._native")
    except ImportError:
        logging.getLogger("spikemesh").warning(
            "The compiled kernels are missing, so spikemesh falls back to much slower NumPy code. Install a C++ "
            "compiler (g++ or clang), then reinstall spikemesh."
        )
    else:
        instruction_set = _requested or native.instruction_sets[0]
        if instruction_set not in native.instruction_sets:
            choices = ", ".join((*native.instruction_sets, "numpy"))
            raise ValueError(f"SPIKEMESH_KERNELS must be one of {choices}, got {_requested!r}")
        native.use_instruction_set(instruction_set)


def implementation(reference: str) -> Any:
    """Return the compiled module, or a reference module if the compiled one is unavailable.

    Both expose the same functions with the same arguments.

    Args:
        reference: Module name relative to this package, such as "merge.combine_reference". It is imported only if it is
            needed.
    """
    return native if native is not None else import_module(f"spikemesh.kernels.{reference}")


def flat_view(array: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return a one-dimensional view of `array` to pass to a kernel.

    A non-contiguous array is rejected, because flattening would copy it and the kernel's output would be lost.
    """
    if not array.flags.c_contiguous:
        raise ValueError(f"expected a contiguous array, got shape {array.shape} with strides {array.strides}")
    return array.reshape(-1)
