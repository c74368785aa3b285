"""Tell the owner of a card why it cannot run some or all of the fused kernels, and what fixes that."""

from __future__ import annotations

import os
import shutil
import sysconfig
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path

import torch

from spikemesh.errors import advise_extras
from spikemesh.models.spiking.layers.fused.trial import FusedOp
from spikemesh.notices import Code, Notice
from spikemesh.utils.hardware import TRITON_VARIABLE

MIN_ATOMICS_CAPABILITY = (7, 0)
"""Triton's atomic additions, which only the copy head uses, do not assemble for older cards such as the GTX 10xx."""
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
    elif find_spec("triton") is None:
        hint = advise_extras("triton")
    elif command := _find_compiler_command():
        hint = f"Triton needs a C compiler and Python's headers. Run: {command}"
    else:
        hint = _advise_driver()
    text = f"the GPU trains without the fused kernels ({problem}), which is probably much slower"
    return Notice.warning(Code.GPU_NOT_FUSED, text, hint=hint, reason=problem)


def explain_fallbacks(broken: Mapping[FusedOp, str]) -> Notice:
    """Return the warning for a CUDA device on which only the `broken` operations run in plain torch."""
    problem = next(iter(broken.values()))
    if list(broken) == [FusedOp.COPY_HEAD] and _is_old_card():
        problem = "this card is too old for its kernel"
    text = f"the GPU computes {' and '.join(broken)} in plain torch ({problem}). The other kernels stay fused"
    return Notice.warning(Code.GPU_NOT_FUSED, text, hint=_advise_driver(), reason=problem)


def _advise_driver() -> str:
    if _is_old_card():  # No driver adds the instructions that it lacks.
        return ""
    return "Update the card's driver. If that does not help, please report the output of `spikemesh doctor --bench`."


def _is_old_card() -> bool:
    """ROCm reports AMD's version numbers as the capability, which say nothing about NVIDIA's instructions."""
    return torch.version.hip is None and torch.cuda.get_device_capability() < MIN_ATOMICS_CAPABILITY


def _find_compiler_command() -> str | None:
    """Return the command that installs what Triton needs to build its launcher, or None if that is all there."""
    has_compiler = "CC" in os.environ or shutil.which("gcc") or shutil.which("clang")
    if has_compiler and Path(sysconfig.get_path("include"), "Python.h").exists():
        return None
    return next((command for manager, command in COMPILER_COMMANDS.items() if shutil.which(manager)), None)
