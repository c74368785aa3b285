"""The passes of an RMS norm that the neuron kernel cannot do, because they sum over all neurons.

`neurons.py` calls these functions around its kernel, which multiplies by the norm's `scale` itself. The norm's input,
`values`, is `x`, `x * silu(gate)`, or `x + branch`, where `branch` is what the previous layer adds to the residual
stream. The normalized values are the neurons' input *currents*. With means over the neurons:

    scale = 1 / sqrt(mean(values**2) + epsilon)
    grad_values = grad_normed * scale - values * correction, with correction = scale**3 * mean(values * grad_normed)

Tensors are contiguous as [N, L, B], for N neurons, L tokens (time) and a batch of B.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from spikemesh.models.spiking.layers.connectivity import NORM_EPSILON
from spikemesh.models.spiking.layers.fused.launch import count_blocks, launch

TILE_SIZE = 64
NUM_WARPS = 8


class Currents(NamedTuple):
    """The currents `x * silu(gate) * scale`, which are never stored. `gate` may be None, and `scale` is [L, B]."""

    x: Tensor
    gate: Tensor | None
    scale: Tensor


def add_and_measure(x: Tensor, gate: Tensor | None, branch: Tensor | None, *, normalize: bool) -> Currents:
    """Return the currents norm(x * silu(gate)) or norm(x + branch). Unless `normalize` is true, their scale is 1."""
    total = None if branch is None else torch.empty_like(x)
    if normalize or branch is not None:
        mean_square = _average_products(x, gate=gate, branch=branch, total=total, other=None)
    scale = mean_square.add_(NORM_EPSILON).rsqrt_() if normalize else x.new_ones(x.shape[1:], dtype=torch.float32)
    return Currents(x if total is None else total, gate, scale)


def backward(
    currents: Currents, grad_normed: Tensor, grad_stream: Tensor | None, *, normalize: bool
) -> tuple[Tensor, Tensor | None]:
    """Differentiate `add_and_measure`.

    Args:
        currents: The result of `add_and_measure`.
        grad_normed: The gradient of the currents.
        grad_stream: The gradient that `x + branch` gets from later layers, or None if there was no branch.
        normalize: As in the forward pass.

    Returns:
        The gradient of `x`, followed along the first axis by that of the gate, if any. And the gradient of the branch.
    """
    x, gate, scale = currents
    if not normalize and gate is None and grad_stream is None:
        return grad_normed, None
    if normalize:
        correction = _average_products(x, gate=gate, branch=None, total=None, other=grad_normed).mul_(scale**3)
    else:
        correction = torch.zeros_like(scale)
    num_features = len(x)
    grad = x.new_empty(num_features if gate is None else 2 * num_features, *x.shape[1:])
    grad_branch = None if grad_stream is None else torch.empty_like(grad_normed)
    launch(
        "norm.backward",
        _get_grid(x),
        x=x,
        gate=gate,
        scale=scale,
        correction=correction,
        grad_normed=grad_normed,
        grad_stream=grad_stream,
        grad_x=grad[:num_features],
        grad_gate=None if gate is None else grad[num_features:],
        grad_branch=grad_branch,
        num_features=num_features,
        num_tokens=scale.numel(),
        tile_size=TILE_SIZE,
        num_warps=NUM_WARPS,
    )
    return grad, grad_branch


def _average_products(
    x: Tensor, *, gate: Tensor | None, branch: Tensor | None, total: Tensor | None, other: Tensor | None
) -> Tensor:
    """Return the mean over all neurons of what the kernel `sum_products` sums, [L, B]."""
    grid = _get_grid(x)
    # Adding partial sums afterward is reproducible, unlike adding them with atomics.
    sums = x.new_empty(grid[1], *x.shape[1:], dtype=torch.float32)
    launch(
        "norm.sum_products",
        grid,
        x=x,
        gate=gate,
        branch=branch,
        total=total,
        other=other,
        sums=sums,
        num_features=len(x),
        num_tokens=x.shape[1] * x.shape[2],
        tile_size=TILE_SIZE,
        num_warps=NUM_WARPS,
    )
    return sums.sum(0).div_(len(x))


def _get_grid(x: Tensor) -> tuple[int, int]:
    num_features, length, batch_size = x.shape
    return count_blocks(length * batch_size, TILE_SIZE), count_blocks(num_features, TILE_SIZE)
