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
from spikemesh.models.spiking.layers.fused.launch import count_blocks, find_alignment, launch

TILE_SHAPE = 64, 64
"""The neurons and the tokens of one program."""
NUM_WARPS = 8


class Currents(NamedTuple):
    """The currents `x * silu(gate) * scale`, which are never stored.

    Attributes:
        x: The values, and then as many gates if `is_gated`.
        scale: The norm's factors [L, B].
    """

    x: Tensor
    scale: Tensor
    is_gated: bool


def add_and_measure(x: Tensor, branch: Tensor | None, *, is_gated: bool, normalize: bool) -> Currents:
    """Return the currents norm(x * silu(gate)) or norm(x + branch). Unless `normalize` is true, their scale is 1."""
    total = None if branch is None else torch.empty_like(x)
    if normalize or branch is not None:
        mean_square = _average_products(x, is_gated, branch=branch, total=total, other=None, epsilon=NORM_EPSILON)
    scale = mean_square.rsqrt_() if normalize else x.new_ones(x.shape[1:], dtype=torch.float32)
    return Currents(x if total is None else total, scale, is_gated)


def backward(
    currents: Currents, grad_normed: Tensor, grad_stream: Tensor | None, *, normalize: bool
) -> tuple[Tensor, Tensor | None]:
    """Differentiate `add_and_measure`, and return the gradients of its `x` and its `branch`.

    Args:
        currents: The result of `add_and_measure`.
        grad_normed: The gradient of the currents.
        grad_stream: The gradient that `x + branch` gets from later layers, or None if there was no branch.
        normalize: As in the forward pass.
    """
    x, scale, is_gated = currents
    if not normalize and not is_gated and grad_stream is None:
        return grad_normed, None
    if normalize:
        mean_product = _average_products(x, is_gated, branch=None, total=None, other=grad_normed, epsilon=0.0)
    else:
        mean_product = torch.zeros_like(scale)
    grad_x = torch.empty_like(x)
    grad_branch = None if grad_stream is None else torch.empty_like(grad_normed)
    _launch_tiles(
        "norm.backward",
        x,
        is_gated,
        scale=scale,
        mean_product=mean_product,
        grad_normed=grad_normed,
        grad_stream=grad_stream,
        grad_x=grad_x,
        grad_branch=grad_branch,
    )
    return grad_x, grad_branch


def _average_products(x: Tensor, is_gated: bool, **arguments: Tensor | float | None) -> Tensor:
    """Return the mean [L, B] over all neurons that the kernel `average_products` describes."""
    num_tiles = count_blocks(_count_neurons(x, is_gated), TILE_SHAPE[0])
    # Adding the parts afterward is reproducible, unlike adding them with atomics.
    means = x.new_empty(num_tiles, *x.shape[1:], dtype=torch.float32)
    _launch_tiles("norm.average_products", x, is_gated, means=means, **arguments)
    return means.sum(0)


def _launch_tiles(name: str, x: Tensor, is_gated: bool, **arguments: Tensor | float | None) -> None:
    num_features = _count_neurons(x, is_gated)
    num_tokens = x.shape[1] * x.shape[2]
    launch(
        name,
        (count_blocks(num_tokens, TILE_SHAPE[1]), count_blocks(num_features, TILE_SHAPE[0])),
        x=x,
        **arguments,
        num_features=num_features,
        num_tokens=num_tokens,
        is_gated=is_gated,
        alignment=find_alignment(num_tokens),
        tile_shape=TILE_SHAPE,
        num_warps=NUM_WARPS,
    )


def _count_neurons(x: Tensor, is_gated: bool) -> int:
    return len(x) // 2 if is_gated else len(x)
