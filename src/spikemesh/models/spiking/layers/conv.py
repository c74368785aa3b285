"""A short causal convolution, which lets each neuron see the last few tokens.

Shapes: L tokens (time), B batch, D channels, K taps.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from spikemesh.kernels.spiking.conv import conv_backward, conv_forward
from spikemesh.models.spiking.layers.compiled import Draw, has_kernels, matches_torch
from spikemesh.models.spiking.layers.fused.check import Case


class CausalConv(nn.Module):
    """A depthwise causal convolution without bias, as in Mamba (Gu & Dao 2023).

        y[t] = sum over k of weight[:, k] * x[t - k]

    Attributes:
        weight: The taps [D, K]. The constructor leaves them at zero.
    """

    def __init__(self, num_channels: int, num_taps: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(num_channels, num_taps))

    def initial_state(self, batch_size: int) -> Tensor:
        """Return the inputs before the first token: zeros [B, K - 1, D]."""
        num_channels, num_taps = self.weight.shape
        return self.weight.new_zeros(batch_size, num_taps - 1, num_channels)

    def forward(self, x: Tensor, past: Tensor) -> tuple[Tensor, Tensor]:
        """Convolve `x` [L, B, D], which follows the inputs `past` [B, K - 1, D].

        Returns:
            The output [L, B, D], and the last K - 1 inputs, to pass as `past` to the next call.
        """
        return causal_conv(x, self.weight, past)


def causal_conv(x: Tensor, weight: Tensor, past: Tensor) -> tuple[Tensor, Tensor]:
    """Compute `CausalConv.forward` with the taps `weight`."""
    if has_kernels(x, weight) and matches_torch(_list_cases):
        return _run_kernel(x, weight, past)
    return _convolve(x, weight, past)


def _convolve(x: Tensor, weight: Tensor, past: Tensor) -> tuple[Tensor, Tensor]:
    length = len(x)
    inputs = torch.cat([past.transpose(0, 1), x])
    y = weight[:, 0] * x
    for delay in range(1, weight.shape[1]):
        y = torch.addcmul(y, weight[:, delay], inputs[-delay - length : -delay])
    # Without the copy, the state would keep the whole sequence in memory.
    return y, inputs[length:].transpose(0, 1).clone()


def _run_kernel(x: Tensor, weight: Tensor, past: Tensor) -> tuple[Tensor, Tensor]:
    channels = torch.cat([past.permute(2, 1, 0), x.permute(2, 0, 1)], 1).contiguous()
    y = _CompiledConv.apply(channels, weight)  # type: ignore[no-untyped-call]
    return y.permute(1, 2, 0), channels[:, len(x) :].permute(2, 1, 0).clone()


def _list_cases(random: Draw) -> list[Case]:
    return [Case("causal_conv", _run_kernel, _convolve, (random(6, 2, 8), random(8, 4), random(2, 3, 8)))]


class _CompiledConv(torch.autograd.Function):
    """Convolves contiguous CPU tensors [D, K - 1 + L, B] into [D, L, B]."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        num_channels, num_inputs, batch = x.shape
        weight = weight.contiguous()
        y = x.new_empty(num_channels, num_inputs - weight.shape[1] + 1, batch)
        conv_forward(x.detach().numpy(), weight.detach().numpy(), y=y.numpy(), num_threads=torch.get_num_threads())
        ctx.save_for_backward(x, weight)
        return y

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_y: Tensor) -> tuple[Tensor, Tensor]:
        x, weight = ctx.saved_tensors
        grad_x = torch.empty_like(x)
        grad_weight = torch.empty_like(weight)
        conv_backward(
            x.detach().numpy(),
            weight.detach().numpy(),
            grad_y.contiguous().numpy(),
            grad_x=grad_x.numpy(),
            grad_weight=grad_weight.numpy(),
            num_threads=torch.get_num_threads(),
        )
        return grad_x, grad_weight
