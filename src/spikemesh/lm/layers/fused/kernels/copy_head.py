"""The Triton kernels that sum the votes of the copy head. `layers/fused/copy_head.py` launches them.

A *match* is an earlier position where the text ended in the same bytes as it does now. A match of length n at the
distance d has the score `weight[n] * decay[d - 1]`, and votes for the byte that followed it.

One program handles a block of distances in one batch row, and carries their match lengths through time. A row of
`tokens` has `num_distances` bytes that are only looked back at, then `max_match - 1` bytes in which a match can start,
and then the `num_steps` bytes that get votes. Padding is -1. `votes` is [steps, batch, 256], `grad_weight` is [batch,
max_match + 1], and `grad_decay` is [batch, distances].
"""

import triton
import triton.language as tl

from spikemesh.lm.layers.fused.kernels import kernel

NUM_BYTES = tl.constexpr(256)


@triton.jit
def _start(tokens, num_steps, num_distances, max_match, block_size: tl.constexpr):
    """Return this program's distances, which of them exist, its first step's token, and the matches before that."""
    distance = 1 + tl.program_id(1) * block_size + tl.arange(0, block_size)
    mask = distance <= num_distances
    token = tokens + tl.program_id(0).to(tl.int64) * (num_distances + max_match - 1 + num_steps) + num_distances
    length = tl.zeros((block_size,), tl.int32)
    for _ in range(max_match - 1):
        length = _extend(length, token, distance, mask, max_match)
        token += 1
    return distance, mask, token, length


@triton.jit
def _extend(length, token, distance, mask, max_match):
    """Return the match lengths at `token`, given those at the token before it."""
    current = tl.load(token)
    earlier = tl.load(token - distance, mask=mask, other=-1)
    return tl.where((earlier == current) & (current >= 0), tl.minimum(length + 1, max_match), 0)


@triton.jit
def _locate_votes(token, distance, matches, step):
    """Return the offsets in [steps, batch, bytes] of the bytes that the matches vote for."""
    byte = tl.load(token - distance + 1, mask=matches, other=0)
    position = step * tl.num_programs(0) + tl.program_id(0)
    return position.to(tl.int64) * NUM_BYTES + (byte & (NUM_BYTES - 1))  # The mask keeps even -1 in bounds.


@kernel
def forward(tokens, weight, decay, votes, num_steps, num_distances, max_match, block_size: tl.constexpr):
    """Add the score of each match to `votes`."""
    distance, mask, token, length = _start(tokens, num_steps, num_distances, max_match, block_size)
    decays = tl.load(decay + distance - 1, mask=mask, other=0.0)
    for step in range(num_steps):
        length = _extend(length, token + step, distance, mask, max_match)
        matches = length > 0
        scores = tl.load(weight + length, mask=matches, other=0.0) * decays
        tl.atomic_add(votes + _locate_votes(token + step, distance, matches, step), scores, mask=matches, sem="relaxed")


@kernel
def backward(
    tokens,
    weight,
    decay,
    grad_votes,
    grad_weight,
    grad_decay,
    num_steps,
    num_distances,
    max_match,
    block_size: tl.constexpr,
):
    """Compute the gradients per batch row, so that few programs add to the same address."""
    distance, mask, token, length = _start(tokens, num_steps, num_distances, max_match, block_size)
    row = tl.program_id(0)
    decays = tl.load(decay + distance - 1, mask=mask, other=0.0)
    sum_decay = tl.zeros((block_size,), tl.float32)
    for step in range(num_steps):
        length = _extend(length, token + step, distance, mask, max_match)
        matches = length > 0
        grad = tl.load(grad_votes + _locate_votes(token + step, distance, matches, step), mask=matches, other=0.0)
        sum_decay += grad * tl.load(weight + length, mask=matches, other=0.0)
        tl.atomic_add(grad_weight + row * (max_match + 1) + length, grad * decays, mask=matches, sem="relaxed")
    tl.store(grad_decay + row * num_distances + distance - 1, sum_decay, mask=mask)
