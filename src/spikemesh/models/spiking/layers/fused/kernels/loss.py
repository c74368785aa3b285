"""The Triton kernels of the cross-entropy, with the copy head's last step. `layers/fused/loss.py` launches them.

    raised = logits + gain * log(1 + votes * exp(-damping * logits))
    nats = log_total - raised[target], with log_total = log(sum(exp(raised)))

One program handles one position, and walks through the vocabulary in blocks. The raised logits exist only in registers.
`logits` and `votes` are [positions, vocabulary], and the vocabulary's size is a multiple of `alignment`. `gain` and
`damping` are single numbers, and all other tensors are [positions]. A negative target has the loss 0.
"""

import triton
import triton.language as tl

from spikemesh.models.spiking.layers.connectivity import MAX_COPY_EXPONENT
from spikemesh.models.spiking.layers.fused.kernels import kernel

MAX_EXPONENT = tl.constexpr(MAX_COPY_EXPONENT)
LOWEST = tl.constexpr(-1e30)
"""Stands in for minus infinity, whose difference from itself is NaN."""


@triton.jit
def _exp_clamped(exponents):
    return tl.exp(tl.minimum(tl.maximum(exponents, -MAX_EXPONENT), MAX_EXPONENT))


@triton.jit
def _load_raised(logits, votes, gain, damping, offsets, mask):
    values = tl.load(logits + offsets, mask=mask, other=0.0).to(tl.float32)
    totals = tl.load(votes + offsets, mask=mask, other=0.0)
    return values + tl.load(gain) * tl.log(1.0 + totals * _exp_clamped(-tl.load(damping) * values))


@kernel(aligned=("logits", "votes"))
def forward(
    logits,
    votes,
    gain,
    damping,
    targets,
    nats,
    log_total,
    vocab_size,
    alignment: tl.constexpr,
    block_size: tl.constexpr,
):
    """Sum the exponentials relative to the highest logit so far (Milakov and Gimelshein 2018)."""
    vocab_size = vocab_size // alignment * alignment  # The compiler then knows that rows are aligned.
    position = tl.program_id(0)
    row = position.to(tl.int64) * vocab_size
    highest = tl.full((), LOWEST, tl.float32)
    totals = tl.zeros((block_size,), tl.float32)
    for start in range(0, vocab_size, block_size):
        columns = start + tl.arange(0, block_size)
        mask = columns < vocab_size
        raised = tl.where(mask, _load_raised(logits, votes, gain, damping, row + columns, mask), LOWEST)
        higher = tl.maximum(highest, tl.max(raised, 0))
        totals = totals * tl.exp(highest - higher) + tl.exp(raised - higher)
        highest = higher

    total = highest + tl.log(tl.sum(totals, 0))
    target = tl.load(targets + position)
    is_scored = (target >= 0) & (target < vocab_size)
    loss = total - _load_raised(logits, votes, gain, damping, row + target, is_scored)
    tl.store(nats + position, tl.where(is_scored, loss, 0.0))
    tl.store(log_total + position, total)


@kernel(aligned=("logits", "votes", "grad_logits"))
def backward(
    logits,
    votes,
    gain,
    damping,
    targets,
    log_total,
    grad_nats,
    grad_logits,
    grad_gain,
    grad_damping,
    vocab_size,
    alignment: tl.constexpr,
    block_size: tl.constexpr,
):
    """Compute the gradients, of which that of `votes` overwrites them. The caller sums those of the two numbers."""
    vocab_size = vocab_size // alignment * alignment
    position = tl.program_id(0)
    row = position.to(tl.int64) * vocab_size
    target = tl.load(targets + position)
    total = tl.load(log_total + position)
    weight = tl.where(target >= 0, tl.load(grad_nats + position), 0.0)
    height = tl.load(gain)
    slope = -tl.load(damping)
    sum_gain = tl.zeros((block_size,), tl.float32)
    sum_damping = tl.zeros((block_size,), tl.float32)

    for start in range(0, vocab_size, block_size):
        columns = start + tl.arange(0, block_size)
        mask = columns < vocab_size
        values = tl.load(logits + row + columns, mask=mask, other=0.0).to(tl.float32)
        totals = tl.load(votes + row + columns, mask=mask, other=0.0)
        factors = _exp_clamped(slope * values)
        log_input = 1.0 + totals * factors
        logs = tl.log(log_input)
        probabilities = tl.where(mask, tl.exp(values + height * logs - total), 0.0)

        grad = weight * (probabilities - tl.where(columns == target, 1.0, 0.0))
        grad_totals = grad * height * (factors / log_input)
        grad_exponents = tl.where(tl.abs(slope * values) <= MAX_EXPONENT, grad_totals * totals, 0.0)
        tl.store(votes + row + columns, grad_totals, mask=mask)
        tl.store(grad_logits + row + columns, grad + slope * grad_exponents, mask=mask)
        sum_gain += grad * logs
        sum_damping -= grad_exponents * values

    tl.store(grad_gain + position, tl.sum(sum_gain, 0))
    tl.store(grad_damping + position, tl.sum(sum_damping, 0))
