"""How activations lie in memory. Their axes are always [L, B, N]: token (time), batch, neuron.

*Time-major* is contiguous as it is: one step reads one slab. *Feature-major* is contiguous as [N, L, B]: a neuron's
values lie together, so a synapse is one vector operation over all tokens. Every function here and in `functional` takes
both, and gives back what it was given; arithmetic between alike tensors keeps it too. So a model decides once, for its
input currents, and nothing is transposed between its layers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from spikemesh.memory import ask_for_huge_pages


def shape_of(x: Tensor) -> tuple[int, int, int]:
    length, batch, neurons = x.shape
    return length, batch, neurons


def is_feature_major(x: Tensor) -> bool:
    return not x.is_contiguous() and x.permute(2, 0, 1).is_contiguous()


def feature_major(x: Tensor) -> Tensor:
    """The same values, contiguous as [N, L, B]; `x` itself if it is."""
    if is_feature_major(x) or x.stride(2) != 1:
        return x.permute(2, 0, 1).contiguous().permute(1, 2, 0)
    length, batch, neurons = x.shape
    return _transposed(x.contiguous().view(length * batch, neurons)).view(neurons, length, batch).permute(1, 2, 0)


def time_major(x: Tensor) -> Tensor:
    """The same values, contiguous as [L, B, N]; `x` itself if it is."""
    if not is_feature_major(x):
        return x.contiguous()
    length, batch, neurons = x.shape
    return _transposed(x.permute(2, 0, 1).reshape(neurons, length * batch)).view(length, batch, neurons)


def _transposed(matrix: Tensor) -> Tensor:
    """Torch copies matrices tile by tile, and everything with more axes value by value, for six times as long."""
    return matrix.t().contiguous()


def laid_like(x: Tensor, like: Tensor) -> Tensor:
    """The same values as `x`, lying as `like` does; `x` itself if it does."""
    return feature_major(x) if is_feature_major(like) else x.contiguous()


def empty_like(x: Tensor) -> Tensor:
    """Room for as many values, lying as those of `x`."""
    return in_huge_pages(torch.empty_like(x))


def empty_feature_major(shape: tuple[int, int, int], like: Tensor) -> Tensor:
    """Room for [L, B, N] values of the type of `like`."""
    length, batch, neurons = shape
    return in_huge_pages(like.new_empty(neurons, length, batch)).permute(1, 2, 0)


def in_huge_pages(x: Tensor) -> Tensor:
    """A tensor that nothing was written to yet, prepared for it."""
    if x.device.type == "cpu" and not torch.compiler.is_compiling():  # what is traced has no address
        ask_for_huge_pages(x.data_ptr(), x.nbytes)
    return x


class Split(torch.autograd.Function):
    """`torch.split` of [L, B, N] along the neurons: x, sizes... -> parts. Gradients are joined as they lie."""

    @staticmethod
    def forward(_ctx: Any, x: Tensor, *sizes: int) -> tuple[Tensor, ...]:
        return torch.split(x, [*sizes], 2)

    @staticmethod
    def backward(_ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        return join([feature_major(grad) for grad in grads]), *(None for _ in grads)


def join(parts: Sequence[Tensor]) -> Tensor:
    """Populations side by side: torch.cat along the neurons, feature-major if one of them is."""
    if len(parts) == 1:
        return parts[0]
    if any(is_feature_major(part) for part in parts):
        return torch.cat([part.permute(2, 0, 1) for part in parts]).permute(1, 2, 0)
    return torch.cat(list(parts), 2)
