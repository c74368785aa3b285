"""Fast weights, an associative memory, from Triton kernels. `layers/fast_weights.py` has the equations.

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

from spikemesh.kernels.spiking.fast_weights import HEAD_DIM, HEAD_INPUTS, NUM_KEYS
from spikemesh.models.spiking.layers.fused.launch import count_blocks, launch

PADDED_INPUTS = 104
"""The 97 inputs of a head are padded to a multiple of 8, which tensor cores need."""

TOKENS_PER_PROGRAM = 8
"""The block size of the kernels that are not recurrent."""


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
    """The docstring of `kernels/fast_weights.py` explains the kernels, and the tensors that pass between them."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, state: Tensor) -> tuple[Tensor, Tensor]:
        batch_size, num_heads, _ = state.shape
        length = x.shape[1] // batch_size
        flags = state.new_empty(num_heads, length + 1, batch_size, NUM_KEYS, dtype=torch.int8)
        _launch_tokens("fast_weights.find_winners", x, state, flags=flags)

        y = x.new_empty(length, batch_size, num_heads * HEAD_DIM)
        updates = state.new_empty(*flags.shape[:3], HEAD_DIM)
        last_state = torch.empty_like(state)
        _launch_heads("fast_weights.forward", x, flags, state=state, y=y, updates=updates, last_state=last_state)
        ctx.save_for_backward(x, state, flags, updates)
        return y, last_state

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_y: Tensor, grad_last_state: Tensor) -> tuple[Tensor, Tensor]:
        x, state, flags, updates = ctx.saved_tensors
        grad_last_state = grad_last_state.contiguous()
        grad_values = torch.empty_like(updates)
        grad_reads = torch.empty_like(updates)
        grad_state = torch.empty_like(state)
        _launch_heads(
            "fast_weights.backward",
            x,
            flags,
            grad_y=grad_y.contiguous(),
            grad_last_state=grad_last_state,
            grad_values=grad_values,
            grad_reads=grad_reads,
            grad_state=grad_state,
        )

        read_terms = _replay(state, flags, addends=updates, factors=grad_reads, direction=1)
        write_terms = _replay(grad_last_state, flags, addends=grad_reads, factors=updates, direction=-1)
        # The flags of the last step are part of the new state, and those of the first step come from the old one.
        write_terms[:, -1].add_(_view_flags(grad_last_state))
        torch.add(read_terms[:, 0], write_terms[:, 0], out=_view_flags(grad_state))

        grad_x = torch.empty_like(x)
        _launch_tokens(
            "fast_weights.backward_inputs",
            x,
            state,
            updates=updates,
            grad_values=grad_values,
            read_terms=read_terms,
            write_terms=write_terms,
            grad_x=grad_x,
        )
        return grad_x, grad_state


def _view_flags(state: Tensor) -> Tensor:
    """Return the flags of `state` as [H, B, 64]."""
    return state[:, :, -NUM_KEYS:].transpose(0, 1)


def _replay(start: Tensor, flags: Tensor, *, addends: Tensor, factors: Tensor, direction: int) -> Tensor:
    """Return one of the two terms of the flags' gradient, [H, L + 1, B, 64]."""
    num_heads, num_records, batch_size, _ = flags.shape
    products = start.new_empty(flags.shape)
    launch(
        "fast_weights.replay",
        (batch_size, num_heads),
        num_warps=1,
        start=start,
        flags=flags,
        addends=addends,
        factors=factors,
        products=products,
        num_steps=num_records - 1,
        direction=direction,
    )
    return products


def _launch_heads(name: str, x: Tensor, flags: Tensor, **tensors: Tensor) -> None:
    """Launch a kernel with one program per batch row and head."""
    num_heads, _, batch_size, _ = flags.shape
    launch(
        name,
        (batch_size, num_heads),
        num_warps=1,
        x=x,
        flags=flags,
        **tensors,
        num_steps=x.shape[1] // batch_size,
        heads_per_group=num_heads // len(x),
    )


def _launch_tokens(name: str, x: Tensor, state: Tensor, **tensors: Tensor) -> None:
    """Launch a kernel with one program per block of tokens and head."""
    batch_size, num_heads, _ = state.shape
    num_groups, num_tokens, _ = x.shape
    launch(
        name,
        (count_blocks(num_tokens, TOKENS_PER_PROGRAM), num_heads),
        num_warps=1,
        x=x,
        **tensors,
        num_tokens=num_tokens,
        batch_size=batch_size,
        heads_per_group=num_heads // num_groups,
    )
