"""Fast weights, an associative memory, as one Triton kernel per pass. `layers/fast_weights.py` has the equations.

Each head stores a row of 32 numbers for each of 64 keys, which form 8 groups. A token's 97 inputs to a head are the key
scores, a value and a write gate. The highest score of each group *wins*. A token moves the rows of the previous token's
winners toward its value, and then reads the rows of its own winners. A head's state has 2112 numbers: its rows, and 64
flags for the latest winners.

Shapes: G groups of the matrix that computes the inputs, H heads, L tokens (time), B batch, T = L * B.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd.function import once_differentiable

from spikemesh.kernels.spiking.fast_weights import HEAD_DIM, HEAD_INPUTS, NUM_KEY_GROUPS, NUM_KEYS
from spikemesh.lm.layers.fused.launch import launch

PADDED_INPUTS = 104
"""The 97 inputs of a head are padded to a multiple of 8, which tensor cores need."""


def pad_heads(x: Tensor) -> Tensor:
    """Pad the inputs of each head along the last axis with zeros."""
    heads = torch.unflatten(x, -1, (-1, HEAD_INPUTS))
    return F.pad(heads, (0, PADDED_INPUTS - HEAD_INPUTS)).flatten(-2)


def fused_fast_weights(x: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
    """Run the memory on the padded inputs `x` [G, T, H / G * 104], from the float32 `state` [B, H, 2112].

    Returns:
        The contiguous output [H * 32, L, B] with the dtype of `x`, and the new state.
    """
    y, state = _FastWeights.apply(x.contiguous(), state.contiguous())  # type: ignore[no-untyped-call]
    # The kernel writes [L, B, H * 32], because its stores would otherwise be scattered. So small a transpose is cheap.
    return y.permute(2, 0, 1).contiguous(), state


class _FastWeights(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
        batch_size, num_heads, _ = state.shape
        length = x.shape[1] // batch_size
        y = x.new_empty(length, batch_size, num_heads * HEAD_DIM)
        last_state = torch.empty_like(state)
        # The backward pass undoes the writes, so it needs the rows that each token overwrote, and flags for their keys.
        old_rows = state.new_empty(length, batch_size, num_heads, NUM_KEY_GROUPS, HEAD_DIM)
        written = state.new_empty(length, batch_size, num_heads, NUM_KEYS, dtype=torch.int8)
        _launch_heads("fast_weights.forward", x, last_state, old_rows, written, state=state, y=y)
        ctx.save_for_backward(x, last_state, old_rows, written)
        return y, last_state

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_y: Tensor, grad_last_state: Tensor) -> tuple[Tensor, Tensor]:
        x, last_state, old_rows, written = ctx.saved_tensors
        grad_x = torch.zeros_like(x)  # The kernel skips the padding.
        grad_state = torch.empty_like(last_state)
        _launch_heads(
            "fast_weights.backward",
            x,
            last_state,
            old_rows,
            written,
            grad_y=grad_y.contiguous(),
            grad_last_state=grad_last_state.contiguous(),
            grad_x=grad_x,
            grad_state=grad_state,
        )
        return grad_x, grad_state


def _launch_heads(name: str, x: Tensor, last_state: Tensor, old_rows: Tensor, written: Tensor, **tensors: Any) -> None:
    """Launch a kernel with one program per batch row and head."""
    length, batch_size, num_heads, _ = written.shape
    launch(
        name,
        (batch_size, num_heads),
        x=x,
        last_state=last_state,
        old_rows=old_rows,
        written=written,
        **tensors,
        num_steps=length,
        heads_per_group=num_heads // len(x),
        head_stride=PADDED_INPUTS,
    )
