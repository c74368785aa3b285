"""Load the compiled (C++) kernels and select their instruction set."""

from __future__ import annotations

import os
from importlib import import_module
from typing import Any

import numpy.typing as npt

from spikemesh.errors import SpikemeshError


def _load_native() -> Any:
    try:
        return import_module("spikemesh.kernels._native")
    except ImportError as error:
        raise ImportError(
            f"cannot load spikemesh's compiled kernels ({error}). Reinstall spikemesh from a wheel, or with "
            "`pip install .` on a machine that has a C++17 compiler"
        ) from error


def _select_instruction_set() -> str:
    if not native.instruction_sets:
        raise SpikemeshError(
            "the kernels were compiled on another machine, for an instruction set that this CPU lacks",
            hint="In the spikemesh source folder, run `make install-portable`.",
        )
    name: str = os.environ.get("SPIKEMESH_KERNELS") or native.instruction_sets[0]
    if name not in native.instruction_sets:
        choices = ", ".join(native.instruction_sets)
        raise ValueError(f"SPIKEMESH_KERNELS must be one of {choices}, got {name!r}")
    native.use_instruction_set(name)
    return name


native: Any = _load_native()
"""The compiled module."""

instruction_set: str = _select_instruction_set()
"""The instruction set in use: "avx512", "avx2" or "generic".

It defaults to the best set that the CPU supports. Set the environment variable `SPIKEMESH_KERNELS` to choose another.
`make install` compiles no other set, unlike `make install-portable` and wheels.
"""


def flat_view(array: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Return a one-dimensional view of `array` to pass to a kernel.

    A non-contiguous array is rejected, because flattening would copy it and the kernel's output would be lost.
    """
    if not array.flags.c_contiguous:
        raise ValueError(f"expected a contiguous array, got shape {array.shape} with strides {array.strides}")
    return array.reshape(-1)
