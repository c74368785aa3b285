"""The Triton kernels of the copy head. `layers/fused/copy_head.py` launches them.

`layers/copy_head.py` has the equations, and defines the *vote*, the *age* and the *match length* of a recent token.

In `sum_votes` and its backward pass, one program handles a block of ages in one batch row, and carries their match
lengths through time. A row of `tokens` has `num_ages` tokens that are only looked back at, then `max_match - 1` tokens
in which a match can start, and then the `num_steps` tokens that get logits. `num_voters` is [batch, steps],
`grad_weight` is [batch, max_match + 1], and `grad_decay` is [batch, ages]. The voters are scattered over the
vocabulary, so most use only 4 bytes of a 32-byte memory sector. These kernels still move far less than those below.

In `raise_logits` and its backward pass, one program handles a block of the vocabulary at one position. The logits and
the votes are [steps, batch, vocabulary]. `grad_gain` and `grad_damping` get one partial sum per program.
"""

import triton
import triton.language as tl

from spikemesh.models.spiking.layers.connectivity import MAX_COPY_EXPONENT
from spikemesh.models.spiking.layers.fused.kernels import kernel

MAX_EXPONENT = tl.constexpr(MAX_COPY_EXPONENT)


@triton.jit
def _start(tokens, num_steps, num_ages, max_match, block_size: tl.constexpr):
    """Return this program's ages, which of them exist, its first step's token, and the match lengths before that."""
    age = tl.program_id(1) * block_size + tl.arange(0, block_size)
    mask = age < num_ages
    token = tokens + tl.program_id(0).to(tl.int64) * (num_ages + max_match - 1 + num_steps) + num_ages
    length = tl.zeros((block_size,), tl.int32)
    for _ in range(max_match - 1):
        length = _extend(length, token, age, mask, max_match)
        token += 1
    return age, mask, token, length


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


@kernel
def sum_votes(
    tokens, num_voters, weight, decay, votes, num_steps, num_ages, max_match, vocab_size, block_size: tl.constexpr
):
    """Add the strength of each vote to `votes`."""
    age, mask, token, length = _start(tokens, num_steps, num_ages, max_match, block_size)
    decays = tl.load(decay + age, mask=mask, other=0.0)
    for step in range(num_steps):
        length = _extend(length, token + step, age, mask, max_match)
        is_voter, offsets = _locate_votes(token + step, num_voters, age, mask, step, num_steps, vocab_size)
        strengths = tl.load(weight + length, mask=is_voter, other=0.0) * decays
        tl.atomic_add(votes + offsets, strengths, mask=is_voter, sem="relaxed")


@kernel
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
):
    """Compute the gradients per batch row, so that few programs add to the same address."""
    age, mask, token, length = _start(tokens, num_steps, num_ages, max_match, block_size)
    row = tl.program_id(0)
    row_grad_weight = grad_weight + row * (max_match + 1)
    decays = tl.load(decay + age, mask=mask, other=0.0)
    sum_decay = tl.zeros((block_size,), tl.float32)
    sum_unmatched = tl.zeros((block_size,), tl.float32)
    for step in range(num_steps):
        length = _extend(length, token + step, age, mask, max_match)
        is_voter, offsets = _locate_votes(token + step, num_voters, age, mask, step, num_steps, vocab_size)
        grad = tl.load(grad_votes + offsets, mask=is_voter, other=0.0)
        sum_decay += grad * tl.load(weight + length, mask=is_voter, other=0.0)
        # Nearly all voters have the match length 0. Their atomic additions to one address would run one at a time.
        sum_unmatched += tl.where(length == 0, grad, 0.0)
        tl.atomic_add(row_grad_weight + length, grad * decays, mask=is_voter & (length > 0), sem="relaxed")
    tl.atomic_add(row_grad_weight, tl.sum(sum_unmatched * decays, 0), sem="relaxed")
    tl.store(grad_decay + row * num_ages + age, sum_decay, mask=mask)


@triton.jit
def _locate_logits(vocab_size, block_size: tl.constexpr):
    """Return the offsets of this program's logits, and which of them exist."""
    columns = tl.program_id(1) * block_size + tl.arange(0, block_size)
    return tl.program_id(0).to(tl.int64) * vocab_size + columns, columns < vocab_size


@triton.jit
def _exp_clamped(exponents):
    return tl.exp(tl.minimum(tl.maximum(exponents, -MAX_EXPONENT), MAX_EXPONENT))


@kernel
def raise_logits(logits, votes, gain, damping, output, vocab_size, block_size: tl.constexpr):
    """Compute `logits + gain * log(1 + votes * exp(-damping * logits))`."""
    offsets, mask = _locate_logits(vocab_size, block_size)
    values = tl.load(logits + offsets, mask=mask, other=0.0).to(tl.float32)
    factors = _exp_clamped(-tl.load(damping) * values)
    totals = tl.load(votes + offsets, mask=mask, other=0.0)
    tl.store(output + offsets, values + tl.load(gain) * tl.log(1.0 + totals * factors), mask=mask)


@kernel
def raise_logits_backward(
    logits,
    votes,
    gain,
    damping,
    grad_output,
    grad_logits,
    grad_votes,
    grad_gain,
    grad_damping,
    vocab_size,
    block_size: tl.constexpr,
):
    """Pass the gradient of the raised logits back to the inputs of `raise_logits`."""
    offsets, mask = _locate_logits(vocab_size, block_size)
    values = tl.load(logits + offsets, mask=mask, other=0.0).to(tl.float32)
    totals = tl.load(votes + offsets, mask=mask, other=0.0)
    grad = tl.load(grad_output + offsets, mask=mask, other=0.0)
    slope = -tl.load(damping)
    exponents = slope * values
    factors = _exp_clamped(exponents)
    log_input = 1.0 + totals * factors

    grad_totals = grad * tl.load(gain) * (factors / log_input)
    grad_exponents = tl.where(tl.abs(exponents) <= MAX_EXPONENT, grad_totals * totals, 0.0)
    tl.store(grad_votes + offsets, grad_totals, mask=mask)
    tl.store(grad_logits + offsets, grad + slope * grad_exponents, mask=mask)

    program = tl.program_id(0).to(tl.int64) * tl.num_programs(1) + tl.program_id(1)
    tl.store(grad_gain + program, tl.sum(grad * tl.log(log_input), 0))
    tl.store(grad_damping + program, -tl.sum(grad_exponents * values, 0))
