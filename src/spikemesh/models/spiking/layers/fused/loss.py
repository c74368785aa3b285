"""The cross-entropy on a GPU, fused with the copy head.

Logits are the largest activations. These kernels read them in 16 bits, once in each pass, and never store the raised
logits or the probabilities.

Shapes: T context tokens, L steps, B batch, V vocabulary.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from spikemesh.models.spiking.layers.fused.copy_head import sum_votes
from spikemesh.models.spiking.layers.fused.launch import find_alignment, launch

BLOCK_SIZE = 1024
NUM_WARPS = 4


def fused_loss(
    logits: Tensor, targets: Tensor, tokens: Tensor, weight: Tensor, decay: Tensor, gain: Tensor, damping: Tensor
) -> Tensor:
    """Raise the `logits` [L, B, V] after each of the last L `tokens` [T, B] by the copy head, and score them.

    The last four arguments are the fields of `Factors`.

    Returns:
        The float32 cross-entropy [L, B] of the `targets` [L, B] in nats. That of a negative target is 0.
    """
    votes = sum_votes(tokens, weight, decay, logits.shape)
    nats: Tensor = _CrossEntropy.apply(logits.contiguous(), targets.contiguous(), votes, gain, damping)  # type: ignore[no-untyped-call]
    return nats


class _CrossEntropy(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, logits: Tensor, targets: Tensor, votes: Tensor, gain: Tensor, damping: Tensor) -> Tensor:
        nats = torch.empty_like(targets, dtype=torch.float32)
        log_total = torch.empty_like(nats)
        saved = logits, targets, votes, gain, damping, log_total
        _launch_positions("loss.forward", *saved, nats=nats)
        ctx.save_for_backward(*saved)
        return nats

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_nats: Tensor) -> tuple[Tensor | None, ...]:
        saved = ctx.saved_tensors
        logits, _, votes, *_ = saved
        grad_logits = torch.empty_like(logits)
        sums = grad_nats.new_empty(2, grad_nats.numel())
        _launch_positions(
            "loss.backward",
            *saved,
            grad_nats=grad_nats.contiguous(),
            grad_logits=grad_logits,
            grad_gain=sums[0],
            grad_damping=sums[1],
        )
        # The votes now hold their gradient. This makes a second backward pass fail instead of misreading them.
        torch.autograd.graph.increment_version(votes)
        return grad_logits, None, votes, *sums.sum(1, keepdim=True)


def _launch_positions(
    name: str,
    logits: Tensor,
    targets: Tensor,
    votes: Tensor,
    gain: Tensor,
    damping: Tensor,
    log_total: Tensor,
    **others: Tensor,
) -> None:
    vocab_size = logits.shape[2]
    launch(
        name,
        (targets.numel(),),
        logits=logits,
        targets=targets,
        votes=votes,
        gain=gain,
        damping=damping,
        log_total=log_total,
        **others,
        vocab_size=vocab_size,
        alignment=find_alignment(vocab_size),
        block_size=BLOCK_SIZE,
        num_warps=NUM_WARPS,
    )
