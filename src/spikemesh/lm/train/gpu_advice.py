"""Tell the owner of an NVIDIA card why torch cannot use it, and what fixes that."""

from __future__ import annotations

import os

import torch

from spikemesh.errors import read_install_command
from spikemesh.notices import Code, Notice
from spikemesh.utils.system import cards
from spikemesh.utils.system.install import choose_cuda_build, find_card, format_torch_arguments, is_card_too_old


def explain_unused_card() -> Notice | None:
    """Return a warning if this machine has an NVIDIA card. Call this once torch has found no usable one."""
    if cards.choice is None and cards.MASK_VARIABLE in os.environ:  # The user may have hidden it.
        return None
    card = find_card() if cards.choice is None else cards.choice.card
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
    text = f"cannot use the {card.name}, because {cause}. A CPU is much slower"
    return Notice.warning(Code.GPU_UNUSED, text, hint=hint, card=card.name, reason=cause)
