"""The gated recurrence on a GPU, with one Triton kernel per pass. `layers/recurrence.py` has the equations.

Activations are feature-major: contiguous as [N, L, B], for N channels, L tokens (time) and a batch of B.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from spikemesh.models.spiking.layers.fused.launch import count_blocks, launch
from spikemesh.models.spiking.layers.fused.neurons import BLOCK_SIZE, GROUP_SIZE, NUM_WARPS


def fused_recurrence(inputs: Tensor, bias: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
    """Compute `gated_recurrence` for `inputs` [2 * N, L, B], from the float32 `state` [B, N].

    Returns:
        The output [N, L, B] with the dtype of `inputs`, and the new state.
    """
    y, state = _Recurrence.apply(inputs.contiguous(), bias.contiguous(), state.T.contiguous())  # type: ignore[no-untyped-call]
    return y, state.T


class _Recurrence(torch.autograd.Function):
    """States are [N, B] here."""

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, bias: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
        y = inputs.new_empty(len(bias), *inputs.shape[1:])
        last_state = torch.empty_like(state)
        _launch_lanes("recurrence.forward", inputs, bias=bias, state=state, y=y, last_state=last_state)
        ctx.save_for_backward(inputs, bias, y)
        return y, last_state

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_y: Tensor, grad_last_state: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        inputs, bias, y = ctx.saved_tensors
        grad_last_state = grad_last_state.contiguous()
        grad_inputs = torch.empty_like(inputs)
        grad_x, grad_gate = grad_inputs.chunk(2)
        grad_bias = torch.empty_like(grad_last_state)
        grad_state = torch.empty_like(grad_last_state)
        _launch_lanes(
            "recurrence.backward",
            inputs,
            bias=bias,
            y=y,
            grad_y=grad_y.contiguous(),
            grad_last_state=grad_last_state,
            grad_x=grad_x,
            grad_gate=grad_gate,
            grad_bias=grad_bias,
            grad_state=grad_state,
        )
        return grad_inputs, grad_bias.sum(1), grad_state


def _launch_lanes(name: str, inputs: Tensor, **tensors: Tensor) -> None:
    """Launch a kernel with one lane per channel and batch row."""
    x, gate = inputs.chunk(2)
    num_channels, length, batch_size = x.shape
    num_lanes = num_channels * batch_size
    launch(
        name,
        (count_blocks(num_lanes, BLOCK_SIZE),),
        x=x,
        gate=gate,
        **tensors,
        num_steps=length,
        batch_size=batch_size,
        num_lanes=num_lanes,
        block_size=BLOCK_SIZE,
        group_size=GROUP_SIZE,
        num_warps=NUM_WARPS,
    )
