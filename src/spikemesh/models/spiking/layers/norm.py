"""The RMS norm (Zhang & Sennrich 2019) without weights. The neurons' thresholds make a learned scale redundant."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from spikemesh.models.spiking.layers.connectivity import NORM_EPSILON


def rms_norm(x: Tensor) -> Tensor:
    """Scale `x` [..., N] to a root mean square of 1 along its last axis. The result has the dtype of `x`."""
    y: Tensor = _RmsNorm.apply(x)  # type: ignore[no-untyped-call]
    return y


class _RmsNorm(torch.autograd.Function):
    """The norm with a backward pass by hand: grad_x = scale * (grad_y - y * mean(y * grad_y)).

    Unlike `F.rms_norm`, it keeps the order of the axes in memory, so that later layers need no transpose. It also saves
    its output instead of its input. That takes no extra memory where the next layer saves the same tensor.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        wide = x.to(torch.promote_types(x.dtype, torch.float32))  # Squares would overflow float16.
        scale = wide.square().mean(-1, keepdim=True).add_(NORM_EPSILON).rsqrt_()
        y = (wide * scale).to(x.dtype)
        ctx.save_for_backward(y, scale)
        return y

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_y: Tensor) -> Tensor:
        y, scale = ctx.saved_tensors
        along_y = (y * grad_y).mean(-1, keepdim=True)
        return torch.addcmul(grad_y, y, along_y, value=-1).mul_(scale)
