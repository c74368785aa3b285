"""The Triton kernels of an RMS norm over the N features of each of T tokens. `layers/fused/norm.py` launches them.

The norm's input, `values`, is `x`, `x * silu(gate)` or `x + branch`, and its output is `values * scale`:

    scale = 1 / sqrt(mean(values**2) + epsilon)
    grad_values = grad_normed * scale - values * correction, with correction = scale**3 * mean(values * grad_normed)

Activations are contiguous as [N, T], and `scale` is [T]. If `is_gated`, `x` and its gradient have N more rows, which
are the gates. Each program handles one tile, so `means` gets one row [T] per tile of features, and the caller adds up
the rows. `grad_stream` is the gradient that `x + branch` gets from later layers. T is a multiple of `alignment`.
"""

import triton
import triton.language as tl

from spikemesh.models.spiking.layers.fused.kernels import kernel


@triton.jit
def apply_gate(values, gates):
    """Return values * silu(gates)."""
    return values * (gates * tl.sigmoid(gates))


@triton.jit
def _locate_tile(num_features, num_tokens, alignment: tl.constexpr, tile_shape: tl.constexpr):
    """Return this program's tokens, the offsets of its elements and of their gates, and which of them exist."""
    num_tokens = num_tokens // alignment * alignment  # The compiler then knows that rows are aligned.
    features = tl.program_id(1).to(tl.int64) * tile_shape[0] + tl.arange(0, tile_shape[0])
    tokens = tl.program_id(0) * tile_shape[1] + tl.arange(0, tile_shape[1])
    offsets = features[:, None] * num_tokens + tokens[None, :]
    mask = (features[:, None] < num_features) & (tokens[None, :] < num_tokens)
    return tokens, offsets, offsets + tl.cast(num_features, tl.int64) * num_tokens, mask


@kernel(aligned=("x", "branch", "total", "other"))
def average_products(
    x,
    branch,
    total,
    other,
    means,
    epsilon,
    num_features,
    num_tokens,
    is_gated: tl.constexpr,
    alignment: tl.constexpr,
    tile_shape: tl.constexpr,
):
    """For each token, store the tile's part of `mean(values * other) + epsilon`. Without `other`, take the squares.

    The values are the gated `x`, or `x + branch`, which is then stored in `total`.
    """
    tokens, offsets, gate_offsets, mask = _locate_tile(num_features, num_tokens, alignment, tile_shape)
    values = tl.load(x + offsets, mask=mask, other=0.0).to(tl.float32)
    if is_gated:
        values = apply_gate(values, tl.load(x + gate_offsets, mask=mask, other=0.0).to(tl.float32))
    if branch is not None:
        values += tl.load(branch + offsets, mask=mask, other=0.0).to(tl.float32)
        tl.store(total + offsets, values, mask=mask)
    factors = values
    if other is not None:
        factors = tl.load(other + offsets, mask=mask, other=0.0).to(tl.float32)
    part = tl.sum(values * factors, 0) / num_features + epsilon / tl.num_programs(1)
    tl.store(means + tl.program_id(1) * num_tokens + tokens, part, mask=tokens < num_tokens)


@kernel(aligned=("x", "grad_normed", "grad_stream", "grad_x", "grad_branch"))
def backward(
    x,
    scale,
    mean_product,
    grad_normed,
    grad_stream,
    grad_x,
    grad_branch,
    num_features,
    num_tokens,
    is_gated: tl.constexpr,
    alignment: tl.constexpr,
    tile_shape: tl.constexpr,
):
    """Pass the gradient of `values * scale` back to the inputs of `average_products`."""
    tokens, offsets, gate_offsets, mask = _locate_tile(num_features, num_tokens, alignment, tile_shape)
    scales = tl.load(scale + tokens, mask=tokens < num_tokens, other=0.0)
    corrections = scales * scales * scales * tl.load(mean_product + tokens, mask=tokens < num_tokens, other=0.0)
    values = tl.load(x + offsets, mask=mask, other=0.0).to(tl.float32)
    grad = tl.load(grad_normed + offsets, mask=mask, other=0.0).to(tl.float32) * scales[None, :]
    if is_gated:
        gates = tl.load(x + gate_offsets, mask=mask, other=0.0).to(tl.float32)
        sigmoid = tl.sigmoid(gates)
        silu = gates * sigmoid
        grad -= values * silu * corrections[None, :]
        tl.store(grad_x + gate_offsets, grad * values * (sigmoid + silu * (1.0 - sigmoid)), mask=mask)
        grad *= silu
    else:
        grad -= values * corrections[None, :]
    if grad_stream is not None:
        grad += tl.load(grad_stream + offsets, mask=mask, other=0.0)
        tl.store(grad_branch + offsets, grad, mask=mask)
    tl.store(grad_x + offsets, grad, mask=mask)
