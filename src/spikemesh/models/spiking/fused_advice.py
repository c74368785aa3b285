"""Tell the owner of an NVIDIA card why it cannot run the fused kernels, and what fixes that."""

from __future__ import annotations

import os
import shutil
import sysconfig
from importlib.util import find_spec
from pathlib import Path

import torch

from spikemesh.errors import advise_extras
from spikemesh.models.spiking.layers.fused.check import TRITON_VARIABLE
from spikemesh.notices import Code, Notice

MIN_TRITON_CAPABILITY = (7, 0)
COMPILER_COMMANDS = {
    "apt": "sudo apt install gcc libc6-dev python3-dev",
    "dnf": "sudo dnf install gcc python3-devel",
    "pacman": "sudo pacman -S gcc",
    "zypper": "sudo zypper install gcc python3-devel",
}
"""By package manager. Windows needs none, because `triton-windows` includes a compiler."""


def explain_plain_step(problem: str) -> Notice:
    """Return the warning for a CUDA device that cannot run the fused kernels, because of `problem`."""
    if os.environ.get(TRITON_VARIABLE) == "0":
        hint = f"Unset {TRITON_VARIABLE} to use them."
    elif torch.cuda.get_device_capability() < MIN_TRITON_CAPABILITY:
        problem = "Triton does not support this card"
        hint = ""
    elif find_spec("triton") is None:
        hint = advise_extras("triton")
    elif command := _find_compiler_command():
        hint = f"Triton needs a C compiler and Python's headers. Run: {command}"
    else:
        hint = (
            "Update the card's driver. If that does not help, please report the output of `spikemesh doctor --bench`."
        )
    text = f"the GPU trains without the fused kernels ({problem}), which is probably much slower"
    return Notice.warning(Code.GPU_NOT_FUSED, text, hint=hint, reason=problem)


def _find_compiler_command() -> str | None:
    """Return the command that installs what Triton needs to build its launcher, or None if that is all there."""
    has_compiler = "CC" in os.environ or shutil.which("gcc") or shutil.which("clang")
    if has_compiler and Path(sysconfig.get_path("include"), "Python.h").exists():
        return None
    return next((command for manager, command in COMPILER_COMMANDS.items() if shutil.which(manager)), None)
