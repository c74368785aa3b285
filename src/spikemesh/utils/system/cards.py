"""Choose one of several NVIDIA cards, by hiding the others from CUDA before it starts.

torch's current device belongs to a thread, and a node computes in several. With one visible card, "cuda" means that
card in all of them, and no memory is taken on another.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import NamedTuple

from spikemesh.errors import SpikemeshError
from spikemesh.utils.system.install import Card, list_cards

MASK_VARIABLE = "CUDA_VISIBLE_DEVICES"


class Choice(NamedTuple):
    """A device such as "cuda:1", and its card if that is known."""

    device: str
    card: Card | None


choice: Choice | None = None
"""What `select_card` has chosen. CUDA reads its environment once, so this lasts as long as the process."""


def select_card(device: str) -> None:
    """If `device` is "cuda:N", make that card the only one of this process. Do nothing for other devices.

    N counts as in `nvidia-smi`, or within `CUDA_VISIBLE_DEVICES` if the user has set that.

    Raises:
        SpikemeshError: If there is no such card, or if this process can no longer choose one.
    """
    global choice
    _, _, number = device.partition(":")
    if not number or (choice is not None and choice.device == device):
        return
    if "TORCHELASTIC_RUN_ID" in os.environ and os.environ.get("WORLD_SIZE", "1") != "1":
        hint = f"Omit the number (--device cuda), and list the cards in {MASK_VARIABLE}."
        raise SpikemeshError(f"cannot use only {device}, because torchrun gives each process a card.", hint=hint)
    torch = sys.modules.get("torch")
    if choice is not None or (torch is not None and torch.cuda.is_initialized()):
        raise explain_late_choice(device)

    index = int(number)
    mask = os.environ.get(MASK_VARIABLE)
    if mask is None:
        cards = list_cards()
        if index >= len(cards):
            problem = f"there is no card {device}. nvidia-smi lists {format_cards(cards) or 'none'}."
            raise SpikemeshError(problem, hint="Choose another device (--device).")
        os.environ["CUDA_DEVICE_ORDER"] = "PCI_BUS_ID"  # By default, CUDA counts from the fastest card instead.
        os.environ[MASK_VARIABLE] = str(index)
        choice = Choice(device, cards[index])
    else:
        visible = mask.replace(",", " ").split()
        if index >= len(visible):
            hint = "The cards that it lists count from cuda:0. Choose one of them (--device), or unset the variable."
            raise SpikemeshError(f"there is no card {device} within {MASK_VARIABLE}={mask}.", hint=hint)
        os.environ[MASK_VARIABLE] = visible[index]
        choice = Choice(device, None)


def explain_late_choice(device: str) -> SpikemeshError:
    hint = f"Name the card in {MASK_VARIABLE} before Python starts, and omit the number (--device cuda)."
    return SpikemeshError(f"cannot switch to {device}, because this process has already set up CUDA.", hint=hint)


def format_cards(cards: Sequence[Card]) -> str:
    return ", ".join(f"cuda:{index} ({card.name})" for index, card in enumerate(cards))
