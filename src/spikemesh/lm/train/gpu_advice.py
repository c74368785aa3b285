"""Tell the owner of an NVIDIA card why training is slower than it could be, by how much, and what fixes it."""

from __future__ import annotations

import os
import shutil
import sysconfig
from importlib.util import find_spec
from pathlib import Path

import torch

from spikemesh.errors import advise_extras, read_install_command
from spikemesh.models.spiking.layers.fused.check import TRITON_VARIABLE
from spikemesh.notices import Code, Notice
from spikemesh.utils.system.install import choose_cuda_build, find_card, format_torch_arguments, is_card_too_old

CPU_SLOWDOWN = 180
PLAIN_SLOWDOWN = 5
NO_TRITON_SLOWDOWN = 8
"""A step of `1b` on one CPU core (measured by the benchmark `billion`), with the plain layers, and without Triton at
all (both estimated by `gpu_step`), relative to the estimate for a T4 with the fused kernels."""

MIN_TRITON_CAPABILITY = (7, 0)
COMPILER_COMMANDS = {
    "apt": "sudo apt install gcc libc6-dev python3-dev",
    "dnf": "sudo dnf install gcc python3-devel",
    "pacman": "sudo pacman -S gcc",
    "zypper": "sudo zypper install gcc python3-devel",
}
"""By package manager. Windows needs none, because `triton-windows` includes a compiler."""


def explain_unused_card() -> Notice | None:
    """Return a warning if this machine has an NVIDIA card. Call this once torch has found no usable one."""
    if "CUDA_VISIBLE_DEVICES" in os.environ:  # The user may have hidden it.
        return None
    card = find_card()
    if card is None:
        return None
    build = choose_cuda_build(card)
    if is_card_too_old(card):
        cause = "torch no longer supports it"
        hint = ""
    elif build is None:
        cause = f"its driver ({card.driver}) is too old"
        hint = "Update it with your system's updater or from https://www.nvidia.com/drivers."
        if command := read_install_command():
            hint += f" Then run: {command}"
    elif torch.__version__.endswith(f"+{build}"):
        cause = "its driver does not respond to torch"
        hint = "Restart the computer. If that does not help, install the driver again."
    else:
        cause = f"torch {torch.__version__} is not built for it"
        command = read_install_command() or f"pip install {' '.join(format_torch_arguments(build))}"
        hint = f"Stop any running node, and run: {command}"
    text = (
        f"cannot use the {card.name}, because {cause}. For the 1b preset, one CPU core is an estimated "
        f"{CPU_SLOWDOWN} times slower than a T4 card"
    )
    return Notice.warning(Code.GPU_UNUSED, text, hint=hint, card=card.name, reason=cause)


def explain_plain_step(problem: str) -> Notice:
    """Return the warning for a CUDA device that cannot run the fused kernels, because of `problem`."""
    slowdown = NO_TRITON_SLOWDOWN
    if os.environ.get(TRITON_VARIABLE) == "0":
        hint = f"Unset {TRITON_VARIABLE} to use them."
    elif torch.cuda.get_device_capability() < MIN_TRITON_CAPABILITY:
        problem = "Triton does not support this card"
        hint = ""
    elif find_spec("triton") is None:
        hint = advise_extras("triton")
    elif command := _find_compiler_command():
        hint = f"Triton needs a C compiler and Python's headers. Run: {command}"
    else:  # The neurons may still use Triton.
        slowdown = PLAIN_SLOWDOWN
        hint = (
            "Update the card's driver. If that does not help, please report the output of `spikemesh doctor --bench`."
        )
    text = (
        f"the GPU trains without the fused kernels ({problem}). For the 1b preset on a T4 card, that is an estimated "
        f"{slowdown} times slower"
    )
    return Notice.warning(Code.GPU_NOT_FUSED, text, hint=hint, reason=problem)


def _find_compiler_command() -> str | None:
    """Return the command that installs what Triton needs to build its launcher, or None if that is all there."""
    has_compiler = "CC" in os.environ or shutil.which("gcc") or shutil.which("clang")
    if has_compiler and Path(sysconfig.get_path("include"), "Python.h").exists():
        return None
    return next((command for manager, command in COMPILER_COMMANDS.items() if shutil.which(manager)), None)
