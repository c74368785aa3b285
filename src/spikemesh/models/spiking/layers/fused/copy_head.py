"""The copy head's votes from Triton kernels. `layers/copy_head.py` has the equations.

The kernels need none of the torch version's tensors of [steps, ages, batch]. `loss.py` raises the logits by the votes.

Shapes: T context tokens, L steps, B batch, V vocabulary, W ages, K maximum match length.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd.function import once_differentiable

from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.models.spiking.layers.fused.launch import count_blocks, launch

AGES_PER_PROGRAM = 128
STEPS_PER_PROGRAM = 16


def sum_votes(tokens: Tensor, weight: Tensor, decay: Tensor, shape: torch.Size) -> Tensor:
    """Return the float32 votes with the `shape` [L, B, V], after each of the last L `tokens` [T, B]."""
    num_steps, _, vocab_size = shape
    # The kernel reads W tokens to look back at, K - 1 tokens in which a match can start, and the L steps.
    num_read = len(decay) + len(weight) - 2 + num_steps
    # Each row's text becomes contiguous, and is padded or cut at its start, so that the kernel needs no bounds checks.
    rows = F.pad(tokens.T.to(torch.int32), (num_read - len(tokens), 0), value=END_OF_TEXT).contiguous()
    num_voters = _measure_documents(rows)[:, -num_steps:].contiguous()
    votes: Tensor = _SumVotes.apply(rows, num_voters, weight, decay, vocab_size)  # type: ignore[no-untyped-call]
    return votes


def _measure_documents(rows: Tensor) -> Tensor:
    """Return the number of tokens since the latest end-of-text token, at each position of `rows` [B, T]."""
    positions = torch.arange(rows.shape[1], dtype=torch.int32, device=rows.device)
    latest_end = torch.where(rows == END_OF_TEXT, positions, -1).cummax(1).values
    return positions - latest_end


class _SumVotes(torch.autograd.Function):
    """Sums the votes for each token as [L, B, V]. At each step, only the latest `num_voters` [B, L] tokens vote."""

    @staticmethod
    def forward(ctx: Any, tokens: Tensor, num_voters: Tensor, weight: Tensor, decay: Tensor, vocab_size: int) -> Tensor:
        batch_size, num_steps = num_voters.shape
        votes = weight.new_zeros(num_steps, batch_size, vocab_size)
        _launch_ages("copy_head.sum_votes", tokens, num_voters, weight, decay, votes=votes, vocab_size=vocab_size)
        ctx.save_for_backward(tokens, num_voters, weight, decay)
        return votes

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_votes: Tensor) -> tuple[Tensor | None, ...]:
        tokens, num_voters, weight, decay = ctx.saved_tensors
        num_rows = len(tokens) * count_blocks(num_voters.shape[1], STEPS_PER_PROGRAM)
        grad_weight = weight.new_zeros(num_rows, len(weight))
        grad_decay = decay.new_empty(num_rows, len(decay))
        _launch_ages(
            "copy_head.sum_votes_backward",
            tokens,
            num_voters,
            weight,
            decay,
            grad_votes=grad_votes.contiguous(),
            grad_weight=grad_weight,
            grad_decay=grad_decay,
            vocab_size=grad_votes.shape[2],
        )
        return None, None, grad_weight.sum(0), grad_decay.sum(0), None


def _launch_ages(name: str, tokens: Tensor, num_voters: Tensor, weight: Tensor, decay: Tensor, **others: Any) -> None:
    """Launch a kernel with one program per batch row, block of ages and chunk of steps."""
    batch_size, num_steps = num_voters.shape
    launch(
        name,
        (batch_size, count_blocks(len(decay), AGES_PER_PROGRAM), count_blocks(num_steps, STEPS_PER_PROGRAM)),
        tokens=tokens,
        num_voters=num_voters,
        weight=weight,
        decay=decay,
        **others,
        num_steps=num_steps,
        num_ages=len(decay),
        max_match=len(weight) - 1,
        block_size=AGES_PER_PROGRAM,
        chunk_size=STEPS_PER_PROGRAM,
    )
