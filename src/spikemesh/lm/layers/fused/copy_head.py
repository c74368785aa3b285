"""The copy head as Triton kernels, which never store the torch version's tensors of [tokens, distances, batch].

A *match* is an earlier position where the text ended in the same bytes as it does now. A match of length n at the
distance d has the score `weight[n] * decay[d - 1]`, and votes for the byte that followed it. The kernel sums the scores
per byte, and torch turns these votes into logits.

Shapes: T context tokens, L steps, B batch, D distances, K maximum match length.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd.function import once_differentiable

from spikemesh.lm.layers.fused.launch import count_blocks, launch

BLOCK_SIZE = 128
NUM_BYTES = 256


def fused_copy_head(
    tokens: Tensor, num_steps: int, weight: Tensor, decay: Tensor, prior: Tensor, gain: Tensor
) -> Tensor:
    """Compute the logits [L, B, 256] at the last L positions of `tokens` [T, B], where -1 is padding.

    `weight` is [K + 1], `decay` is [D], and `prior` and `gain` have one element.
    """
    # The kernel reads D bytes to look back at, K - 1 bytes in which a match can start, and the L steps.
    num_read = len(decay) + len(weight) - 2 + num_steps
    # Each row's text becomes contiguous, and is padded or cut at its start, so that the kernel needs no bounds checks.
    rows = F.pad(tokens.T.to(torch.int16), (num_read - len(tokens), 0), value=-1).contiguous()
    votes: Tensor = _Votes.apply(rows, num_steps, weight, decay)  # type: ignore[no-untyped-call]
    return votes * (gain / (prior + votes.sum(2, keepdim=True)))


class _Votes(torch.autograd.Function):
    """Sums the scores of the matches that vote for each byte."""

    @staticmethod
    def forward(ctx: Any, tokens: Tensor, num_steps: int, weight: Tensor, decay: Tensor) -> Tensor:
        votes = weight.new_zeros(num_steps, len(tokens), NUM_BYTES)
        _launch_distances("copy_head.forward", tokens, num_steps, weight, decay, votes=votes)
        ctx.save_for_backward(tokens, weight, decay)
        return votes

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_votes: Tensor) -> tuple[Tensor | None, ...]:
        tokens, weight, decay = ctx.saved_tensors
        grad_weight = weight.new_zeros(len(tokens), len(weight))
        grad_decay = decay.new_empty(len(tokens), len(decay))
        grads = {"grad_votes": grad_votes.contiguous(), "grad_weight": grad_weight, "grad_decay": grad_decay}
        _launch_distances("copy_head.backward", tokens, len(grad_votes), weight, decay, **grads)
        return None, None, grad_weight.sum(0), grad_decay.sum(0)


def _launch_distances(name: str, tokens: Tensor, num_steps: int, weight: Tensor, decay: Tensor, **tensors: Any) -> None:
    """Launch a kernel with one program per batch row and block of distances."""
    batch_size = len(tokens)
    num_distances = len(decay)
    max_match = len(weight) - 1
    num_blocks = count_blocks(num_distances, BLOCK_SIZE)
    launch(
        name,
        (batch_size, num_blocks),
        tokens=tokens,
        weight=weight,
        decay=decay,
        **tensors,
        num_steps=num_steps,
        num_distances=num_distances,
        max_match=max_match,
        block_size=BLOCK_SIZE,
    )
