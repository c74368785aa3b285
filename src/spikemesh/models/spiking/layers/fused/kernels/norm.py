"""The Triton kernels of an RMS norm over the N features of each of T tokens. `layers/fused/norm.py` launches them.

The norm's input, `values`, is `x`, `x * silu(gate)` or `x + branch`, and its output is `values * scale`:

    scale = 1 / sqrt(mean(values**2) + epsilon)
    grad_values = grad_normed * scale - values * correction, with correction = scale**3 * mean(values * grad_normed)

Activations are contiguous as [N, T], and `scale` and `correction` are [T]. Each program handles one square tile, so
`sums` gets one row [T] per tile of features, and the caller adds up the rows. `grad_stream` is the gradient that `x +
branch` gets from later layers.
"""

import triton
import triton.language as tl

from spikemesh.models.spiking.layers.fused.kernels import kernel


@triton.jit
def apply_gate(values, gates):
    """Return values * silu(gates)."""
    return values * (gates * tl.sigmoid(gates))


@triton.jit
def _locate_tile(num_features, num_tokens, tile_size: tl.constexpr):
    """Return this program's tokens, the offsets of its elements, and which of these exist."""
    tokens = tl.program_id(0) * tile_size + tl.arange(0, tile_size)
    features = tl.program_id(1).to(tl.int64) * tile_size + tl.arange(0, tile_size)
    offsets = features[:, None] * num_tokens + tokens[None, :]
    mask = (features[:, None] < num_features) & (tokens[None, :] < num_tokens)
    return tokens, offsets, mask


@kernel
def sum_products(x, gate, branch, total, other, sums, num_features, num_tokens, tile_size: tl.constexpr):
    """For each token, sum `values * other` over the tile's features. Without `other`, sum the squares.

    The values are the gated `x`, or `x + branch`, which is then stored in `total`.
    """
    tokens, offsets, mask = _locate_tile(num_features, num_tokens, tile_size)
    values = tl.load(x + offsets, mask=mask, other=0.0).to(tl.float32)
    if gate is not None:
        values = apply_gate(values, tl.load(gate + offsets, mask=mask, other=0.0).to(tl.float32))
    if branch is not None:
        values += tl.load(branch + offsets, mask=mask, other=0.0).to(tl.float32)
        tl.store(total + offsets, values, mask=mask)
    factors = values
    if other is not None:
        factors = tl.load(other + offsets, mask=mask, other=0.0).to(tl.float32)
    tl.store(sums + tl.program_id(1) * num_tokens + tokens, tl.sum(values * factors, 0), mask=tokens < num_tokens)


@kernel
def backward(
    x,
    gate,
    scale,
    correction,
    grad_normed,
    grad_stream,
    grad_x,
    grad_gate,
    grad_branch,
    num_features,
    num_tokens,
    tile_size: tl.constexpr,
):
    """Pass the gradient of `values * scale` back to the inputs of `sum_products`."""
    tokens, offsets, mask = _locate_tile(num_features, num_tokens, tile_size)
    scales = tl.load(scale + tokens, mask=tokens < num_tokens, other=0.0)
    corrections = tl.load(correction + tokens, mask=tokens < num_tokens, other=0.0)
    values = tl.load(x + offsets, mask=mask, other=0.0).to(tl.float32)
    grad = tl.load(grad_normed + offsets, mask=mask, other=0.0).to(tl.float32) * scales[None, :]
    if gate is None:
        grad -= values * corrections[None, :]
    else:
        gates = tl.load(gate + offsets, mask=mask, other=0.0).to(tl.float32)
        sigmoid = tl.sigmoid(gates)
        silu = gates * sigmoid
        grad -= values * silu * corrections[None, :]
        tl.store(grad_gate + offsets, grad * values * (sigmoid + silu * (1.0 - sigmoid)), mask=mask)
        grad *= silu
    if grad_stream is not None:
        grad += tl.load(grad_stream + offsets, mask=mask, other=0.0)
        tl.store(grad_branch + offsets, grad, mask=mask)
    tl.store(grad_x + offsets, grad, mask=mask)
