"""The copy head as Triton kernels. `layers/copy_head.py` has the equations.

One kernel sums the votes of the recent tokens, without the torch version's tensors of [steps, ages, batch]. Another
raises the logits in a single pass, and saves nothing but its inputs. That matters because logits are large.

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
LOGITS_PER_PROGRAM = 1024


def fused_copy_head(
    logits: Tensor, tokens: Tensor, weight: Tensor, decay: Tensor, gain: Tensor, damping: Tensor
) -> Tensor:
    """Raise the `logits` [L, B, V] after each of the last L `tokens` [T, B], as `compute_copy_head` does.

    The logits may have 16 bits, but the result is float32. The other arguments are the fields of `Factors`.
    """
    num_steps, _, vocab_size = logits.shape
    # The kernel reads W tokens to look back at, K - 1 tokens in which a match can start, and the L steps.
    num_read = len(decay) + len(weight) - 2 + num_steps
    # Each row's text becomes contiguous, and is padded or cut at its start, so that the kernel needs no bounds checks.
    rows = F.pad(tokens.T.to(torch.int32), (num_read - len(tokens), 0), value=END_OF_TEXT).contiguous()
    num_voters = _measure_documents(rows)[:, -num_steps:].contiguous()
    votes = _SumVotes.apply(rows, num_voters, weight, decay, vocab_size)  # type: ignore[no-untyped-call]
    output: Tensor = _RaiseLogits.apply(logits.contiguous(), votes, gain, damping)  # type: ignore[no-untyped-call]
    return output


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
        grad_weight = weight.new_zeros(len(tokens), len(weight))
        grad_decay = decay.new_empty(len(tokens), len(decay))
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
    """Launch a kernel with one program per batch row and block of ages."""
    batch_size, num_steps = num_voters.shape
    launch(
        name,
        (batch_size, count_blocks(len(decay), AGES_PER_PROGRAM)),
        tokens=tokens,
        num_voters=num_voters,
        weight=weight,
        decay=decay,
        **others,
        num_steps=num_steps,
        num_ages=len(decay),
        max_match=len(weight) - 1,
        block_size=AGES_PER_PROGRAM,
    )


class _RaiseLogits(torch.autograd.Function):
    """Computes `copy_head.raise_logits` in float32, for contiguous logits and votes [L, B, V]."""

    @staticmethod
    def forward(ctx: Any, logits: Tensor, votes: Tensor, gain: Tensor, damping: Tensor) -> Tensor:
        output = torch.empty_like(votes)
        _launch_logits("copy_head.raise_logits", logits, votes=votes, gain=gain, damping=damping, output=output)
        ctx.save_for_backward(logits, votes, gain, damping)
        return output

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor, ...]:
        logits, votes, gain, damping = ctx.saved_tensors
        grad_logits = torch.empty_like(logits)
        grad_votes = torch.empty_like(votes)
        grad_gain = gain.new_empty(_get_grid(logits))
        grad_damping = torch.empty_like(grad_gain)
        _launch_logits(
            "copy_head.raise_logits_backward",
            logits,
            votes=votes,
            gain=gain,
            damping=damping,
            grad_output=grad_output.contiguous(),
            grad_logits=grad_logits,
            grad_votes=grad_votes,
            grad_gain=grad_gain,
            grad_damping=grad_damping,
        )
        return grad_logits, grad_votes, grad_gain.sum().view_as(gain), grad_damping.sum().view_as(damping)


def _launch_logits(name: str, logits: Tensor, **others: Any) -> None:
    launch(name, _get_grid(logits), logits=logits, **others, vocab_size=logits.shape[2], block_size=LOGITS_PER_PROGRAM)


def _get_grid(logits: Tensor) -> tuple[int, int]:
    """Return the grid with one program per position and block of the vocabulary."""
    num_steps, batch_size, vocab_size = logits.shape
    return num_steps * batch_size, count_blocks(vocab_size, LOGITS_PER_PROGRAM)
