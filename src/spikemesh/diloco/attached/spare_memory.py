"""Keep copies of a model's weights on their GPU, if training leaves room, to avoid two trips over the bus."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

import torch
from torch import Tensor

MAX_SPARE_FRACTION = 0.5
"""The copies take at most this part of the spare memory. The rest is left for fragmentation and the user's code."""


def copy_to_spare_memory(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return copies of `tensors` on their own devices if all fit there easily, and otherwise on the CPU."""
    sizes = Counter[torch.device]()
    for tensor in tensors:
        sizes[tensor.device] += tensor.nbytes
    if all(num_bytes <= MAX_SPARE_FRACTION * find_spare_bytes(device) for device, num_bytes in sizes.items()):
        with suppress(torch.OutOfMemoryError):
            return [tensor.clone() for tensor in tensors]
    return [tensor.to("cpu", copy=True) for tensor in tensors]


def find_spare_bytes(device: torch.device) -> int:
    """Return how much memory of a CUDA device this process has not needed even at its peak, or 0 for other devices."""
    if device.type != "cuda":
        return 0
    free_bytes, _ = torch.cuda.mem_get_info(device)
    return free_bytes + torch.cuda.memory_reserved(device) - torch.cuda.max_memory_allocated(device)
