"""The block-sparse matrix products of `model/fused.py`, as cuBLAS calls on views.

A matrix has G blocks, each of which maps one group of inputs to one group of outputs. The inputs are the neurons'
events, already permuted into their groups and contiguous as [I, L, B]. Each group is thus a contiguous matrix, and a
product is one `torch.bmm` without a copy. `layers/block_sparse.py` has the plain layer.

Triton is not used here, because its `tl.dot` has no tensor cores on a T4.

Shapes: G groups, I inputs, O outputs, L tokens (time), B batch, T = L * B.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable


class Weight(NamedTuple):
    """A matrix, prepared for all the products of one step.

    Attributes:
        parameter: The float32 blocks [G, I / G, O / G], which receive the gradient.
        blocks: Their copy in the dtype of the events.
        is_token_major: Whether the product is [G, T, O / G] instead of [O, L, B].
    """

    parameter: Tensor
    blocks: Tensor
    is_token_major: bool


def cast_weight(parameter: Tensor, dtype: torch.dtype, *, is_token_major: bool = False) -> Weight:
    return Weight(parameter, parameter.detach().to(dtype), is_token_major)


def project(events: Tensor, *weights: Weight) -> tuple[Tensor, ...]:
    """Multiply shuffled `events` [I, L, B] by each of the matrices."""
    products: tuple[Tensor, ...] = _Project.apply(events, weights, *(weight.parameter for weight in weights))  # type: ignore[no-untyped-call]
    return products


class _Project(torch.autograd.Function):
    """The matrices share one function, so that cuBLAS can add up the gradients of their input in place.

    The parameters are passed a second time, as arguments of their own, so that autograd gives them their gradients.
    """

    @staticmethod
    def forward(ctx: Any, events: Tensor, weights: tuple[Weight, ...], *_parameters: Tensor) -> tuple[Tensor, ...]:
        ctx.save_for_backward(events)
        ctx.weights = weights
        products = []
        for _, blocks, is_token_major in weights:
            groups = _split_groups(events, len(blocks))
            if is_token_major:
                products.append(torch.bmm(groups.mT, blocks))
            else:
                product = events.new_empty(len(blocks) * blocks.shape[2], *events.shape[1:])
                torch.bmm(blocks.mT, groups, out=_split_groups(product, len(blocks)))
                products.append(product)
        return tuple(products)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        (events,) = ctx.saved_tensors
        grad_events = torch.empty_like(events) if ctx.needs_input_grad[0] else None
        grad_parameters = []
        for index, (parameter, blocks, is_token_major) in enumerate(ctx.weights):
            num_groups = len(blocks)
            grad = grads[index].mT if is_token_major else _split_groups(grads[index].contiguous(), num_groups)
            grad_parameters.append(torch.bmm(_split_groups(events, num_groups), grad.mT).to(parameter.dtype))
            if grad_events is None:
                continue
            if index == 0:
                torch.bmm(blocks, grad, out=_split_groups(grad_events, num_groups))
            else:
                _split_groups(grad_events, num_groups).baddbmm_(blocks, grad)
        return grad_events, None, *grad_parameters


def _split_groups(x: Tensor, num_groups: int) -> Tensor:
    """View [N, L, B] as [G, N / G, T]."""
    return x.view(num_groups, len(x) // num_groups, -1)
