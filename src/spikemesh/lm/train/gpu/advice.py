"""Tell the owner of a graphics card why torch cannot use it, and what fixes that."""

from __future__ import annotations

import os
from pathlib import Path

import torch

from spikemesh.errors import read_install_command
from spikemesh.installation import format_pip_command
from spikemesh.notices import Code, Notice
from spikemesh.utils.system import cards
from spikemesh.utils.system.install import Gpu, choose_gpu, describe_card, find_card, locate_torch

DRIVER_PAGES = {
    "NVIDIA": "https://www.nvidia.com/drivers",
    "AMD": "https://www.amd.com/en/support",
    "Intel": "https://www.intel.com/content/www/us/en/developer/articles/tool/pytorch-prerequisites-for-intel-gpu.html",
}
MASK_VARIABLES = {
    "NVIDIA": {cards.MASK_VARIABLE},
    "AMD": {cards.MASK_VARIABLE, cards.ROCM_MASK_VARIABLE, "ROCR_VISIBLE_DEVICES"},
    "Intel": {"ZE_AFFINITY_MASK", "ONEAPI_DEVICE_SELECTOR"},
}
DEVICE_FOLDER = Path("/dev")
DEVICE_FILES = {"AMD": "kfd", "Intel": "dri/renderD*"}
"""On Linux, a user must be allowed to write to these."""


def explain_unused_card() -> Notice | None:
    """Return a warning if this machine has a discrete graphics card. Call this once torch has found no usable one."""
    chosen = cards.choice.card if cards.choice else None
    gpu = describe_card(chosen) if chosen else choose_gpu(find_card())
    if gpu is None or gpu.is_integrated:
        return None
    # A user who has set a mask may have hidden the card on purpose.
    is_mask_ours = cards.choice is not None and not cards.choice.is_within_mask
    if not is_mask_ours and MASK_VARIABLES[gpu.vendor] & os.environ.keys():
        return None
    cause, hint = _diagnose(gpu)
    text = f"cannot use the {gpu.name}, because {cause}. A CPU is much slower"
    return Notice.warning(Code.GPU_UNUSED, text, hint=hint, card=gpu.name, reason=cause)


def _diagnose(gpu: Gpu) -> tuple[str, str]:
    """Return why a card is unused, and what fixes that, if anything does."""
    install_command = read_install_command()
    get_driver = f"the current driver, with your system's updater or from {DRIVER_PAGES[gpu.vendor]}"
    if gpu.needs_driver:
        then = f" Then run: {install_command}" if install_command else ""
        return gpu.problem, f"Install {get_driver}.{then}"
    if gpu.build is None:
        return gpu.problem, ""

    installed_build = torch.__version__.partition("+")[2]
    if installed_build != gpu.build:
        requirement, index = locate_torch(gpu.build, gpu.chip)
        command = install_command or format_pip_command(f'"{requirement}" --index-url {index}')
        return f"torch {torch.__version__} is not built for it", f"Stop any running node, and run: {command}"

    if gpu.vendor in DEVICE_FILES:
        for path in DEVICE_FOLDER.glob(DEVICE_FILES[gpu.vendor]):
            if not os.access(path, os.W_OK):
                return f"you may not open {path}", "Run `sudo usermod -aG render,video $USER`, and log in again."
    return "its driver does not respond to torch", f"Restart the computer. If that does not help, install {get_driver}."
