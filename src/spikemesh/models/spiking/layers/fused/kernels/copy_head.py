"""The Triton kernels that sum the copy head's votes. `layers/fused/copy_head.py` launches them.

`layers/copy_head.py` has the equations, and defines the *vote*, the *age* and the *match length* of a recent token.

One program handles a block of ages in one batch row, and carries their match lengths through `chunk_size` steps. A row
of `tokens` has `num_ages` tokens that are only looked back at, then `max_match - 1` tokens in which a match can start,
and then the `num_steps` tokens that get logits. `num_voters` is [batch, steps], and `votes` is [steps, batch,
vocabulary]. `grad_weight` [max_match + 1] and `grad_decay` [ages] have one row per batch row and chunk.
"""

import triton
import triton.language as tl

from spikemesh.models.spiking.layers.fused.kernels import kernel


@triton.jit
def _start(tokens, num_steps, num_ages, max_match, block_size: tl.constexpr, chunk_size: tl.constexpr):
    """Return this program's ages, which of them exist, its first step, the token of step 0, and the match lengths."""
    age = tl.program_id(1) * block_size + tl.arange(0, block_size)
    mask = age < num_ages
    first_step = tl.program_id(2) * chunk_size
    token = tokens + tl.program_id(0).to(tl.int64) * (num_ages + max_match - 1 + num_steps) + num_ages
    length = tl.zeros((block_size,), tl.int32)
    for _ in range(max_match - 1):
        length = _extend(length, token + first_step, age, mask, max_match)
        token += 1
    return age, mask, first_step, token, length


@triton.jit
def _extend(length, token, age, mask, max_match):
    """Return the match lengths at `token`, given those at the token before it."""
    current = tl.load(token)
    before_voter = tl.load(token - age - 1, mask=mask, other=-1)
    return tl.where(before_voter == current, tl.minimum(length + 1, max_match), 0)


@triton.jit
def _locate_votes(token, num_voters, age, mask, step, num_steps, vocab_size):
    """Return which ages vote at a step, and the offsets of their tokens in [steps, batch, vocabulary]."""
    row = tl.program_id(0)
    is_voter = mask & (age < tl.load(num_voters + row * num_steps + step))
    voter = tl.load(token - age, mask=is_voter, other=0)
    position = step * tl.num_programs(0) + row
    return is_voter, position.to(tl.int64) * vocab_size + voter


@kernel()
def sum_votes(
    tokens,
    num_voters,
    weight,
    decay,
    votes,
    num_steps,
    num_ages,
    max_match,
    vocab_size,
    block_size: tl.constexpr,
    chunk_size: tl.constexpr,
):
    """Add the strength of each vote to `votes`."""
    age, mask, first_step, token, length = _start(tokens, num_steps, num_ages, max_match, block_size, chunk_size)
    decays = tl.load(decay + age, mask=mask, other=0.0)
    for step in range(first_step, tl.minimum(first_step + chunk_size, num_steps)):
        length = _extend(length, token + step, age, mask, max_match)
        is_voter, offsets = _locate_votes(token + step, num_voters, age, mask, step, num_steps, vocab_size)
        strengths = tl.load(weight + length, mask=is_voter, other=0.0) * decays
        tl.atomic_add(votes + offsets, strengths, mask=is_voter, sem="relaxed")


@kernel()
def sum_votes_backward(
    tokens,
    num_voters,
    weight,
    decay,
    grad_votes,
    grad_weight,
    grad_decay,
    num_steps,
    num_ages,
    max_match,
    vocab_size,
    block_size: tl.constexpr,
    chunk_size: tl.constexpr,
):
    """Compute the gradients per batch row and chunk, so that few programs add to the same address."""
    age, mask, first_step, token, length = _start(tokens, num_steps, num_ages, max_match, block_size, chunk_size)
    row = (tl.program_id(0) * tl.num_programs(2) + tl.program_id(2)).to(tl.int64)
    row_grad_weight = grad_weight + row * (max_match + 1)
    decays = tl.load(decay + age, mask=mask, other=0.0)
    sum_decay = tl.zeros((block_size,), tl.float32)
    sum_unmatched = tl.zeros((block_size,), tl.float32)
    for step in range(first_step, tl.minimum(first_step + chunk_size, num_steps)):
        length = _extend(length, token + step, age, mask, max_match)
        is_voter, offsets = _locate_votes(token + step, num_voters, age, mask, step, num_steps, vocab_size)
        grad = tl.load(grad_votes + offsets, mask=is_voter, other=0.0)
        sum_decay += grad * tl.load(weight + length, mask=is_voter, other=0.0)
        # Nearly all voters have the match length 0. Their atomic additions to one address would run one at a time.
        sum_unmatched += tl.where(length == 0, grad, 0.0)
        tl.atomic_add(row_grad_weight + length, grad * decays, mask=is_voter & (length > 0), sem="relaxed")
    tl.atomic_add(row_grad_weight, tl.sum(sum_unmatched * decays, 0), sem="relaxed")
    tl.store(grad_decay + row * num_ages + age, sum_decay, mask=mask)
