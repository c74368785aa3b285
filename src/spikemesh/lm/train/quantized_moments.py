"""Adam's moments in 8 bits (Dettmers et al. 2022), using the kernels of bitsandbytes.

A moment is stored as a one-byte *code*, which indexes a table of 256 values in [-1, 1], times the float32 *scale* of
its block of 256 weights. `memory.select_quantized` says which parameters have such moments.
"""

from __future__ import annotations

import math
from functools import cache
from types import ModuleType
from typing import cast

import torch
from torch import Tensor

from spikemesh.errors import MissingPackage, SpikemeshError
from spikemesh.lm.train.memory import MOMENT_BLOCK_SIZE

CPU_TILE_SIZE = 256 * MOMENT_BLOCK_SIZE
"""The number of weights per call on a CPU, where the kernel allocates several float32 arrays as long as its input."""


def import_kernels(device: str) -> ModuleType:
    """Return `bitsandbytes.functional`, for use on a device of the type `device`.

    Raises:
        SpikemeshError: bitsandbytes is not installed, or has no 8-bit optimizer for the device.
    """
    what = "training with 8-bit Adam moments (train.moment_bits = 8)"
    if device not in ("cpu", "cuda"):
        raise SpikemeshError(
            f"{what} is not supported on the {device} device.", hint="Train on the CPU (--device cpu)."
        )
    try:
        from bitsandbytes import functional
    except ModuleNotFoundError as error:
        raise MissingPackage({"bitsandbytes": "adam8"}, what) from error
    return cast(ModuleType, functional)


class QuantizedMoments:
    """The two 8-bit moments of one parameter."""

    def __init__(self, parameter: Tensor) -> None:
        import_kernels(parameter.device.type)  # Fail before the first step.
        self._parameter = parameter
        size = parameter.numel()
        num_blocks = math.ceil(size / MOMENT_BLOCK_SIZE)
        self.buffers = {
            "exp_avg.codes": parameter.new_zeros(size, dtype=torch.uint8),
            "exp_avg.scales": parameter.new_zeros(num_blocks),
            "exp_avg_sq.codes": parameter.new_zeros(size, dtype=torch.uint8),
            "exp_avg_sq.scales": parameter.new_zeros(num_blocks),
        }
        """The whole state, as vectors. Filling them with zeros clears the moments."""

    def step(self, step: int, *, lr: float, beta1: float, beta2: float, eps: float, weight_decay: float) -> None:
        """Take AdamW's step number `step`, counted from 1, if the parameter has a gradient."""
        if self._parameter.grad is None:
            return
        weights = self._parameter.detach().view(-1)
        gradient = self._parameter.grad.flatten()
        kernels = import_kernels(weights.device.type)
        tile_size = CPU_TILE_SIZE if weights.is_cpu else len(weights)
        for start in range(0, len(weights), tile_size):
            tile = slice(start, start + tile_size)
            blocks = slice(start // MOMENT_BLOCK_SIZE, math.ceil(tile.stop / MOMENT_BLOCK_SIZE))
            kernels.optimizer_update_8bit_blockwise(
                "adam",  # Its weight decay is decoupled, as in AdamW.
                g=gradient[tile],
                p=weights[tile],
                state1=self.buffers["exp_avg.codes"][tile],
                state2=self.buffers["exp_avg_sq.codes"][tile],
                absmax1=self.buffers["exp_avg.scales"][blocks],
                absmax2=self.buffers["exp_avg_sq.scales"][blocks],
                qmap1=_get_code_table(weights.device, signed=True),
                qmap2=_get_code_table(weights.device, signed=False),
                step=step,
                lr=lr,
                beta1=beta1,
                beta2=beta2,
                eps=eps,
                weight_decay=weight_decay,
                beta3=0.0,  # Adam uses neither `beta3` nor `alpha`.
                alpha=0.0,
            )


@cache
def _get_code_table(device: torch.device, *, signed: bool) -> Tensor:
    """Return the values [256] that the codes stand for."""
    table: Tensor = import_kernels(device.type).create_dynamic_map(signed=signed)
    return table.to(device)
