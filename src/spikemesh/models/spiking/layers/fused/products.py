"""The block-sparse matrix products of `model/fused.py`, as cuBLAS calls on views.

A matrix has G blocks, each of which maps one group of inputs to one group of outputs. The inputs are the neurons'
events, already permuted into their groups and contiguous as [I, L, B]. Each group is thus a contiguous matrix, and a
product is one `torch.bmm` without a copy. `layers/block_sparse.py` has the plain layer.

Triton is not used here, because its `tl.dot` has no tensor cores on a T4.

Shapes: G groups, I inputs, O outputs, L tokens (time), B batch, T = L * B.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable


def project(events: Tensor, *matrices: Tensor, is_token_major: bool = False) -> tuple[Tensor, ...]:
    """Multiply shuffled `events` [I, L, B] by each of the float32 `matrices` [G, I / G, O / G].

    The products have the dtype of the events. They are [O, L, B], or [G, T, O / G] if `is_token_major`.
    """
    products: tuple[Tensor, ...] = _Project.apply(events, is_token_major, *matrices)  # type: ignore[no-untyped-call]
    return products


class _Project(torch.autograd.Function):
    """The matrices share one function, so that cuBLAS can add up the gradients of their input in place.

    Their 16-bit copies are saved like activations. With checkpointing, those of only one block thus exist at a time.
    """

    @staticmethod
    def forward(ctx: Any, events: Tensor, is_token_major: bool, *parameters: Tensor) -> tuple[Tensor, ...]:
        matrices = [parameter.to(events.dtype) for parameter in parameters]
        ctx.save_for_backward(events, *matrices)
        ctx.is_token_major = is_token_major
        products = []
        for blocks in matrices:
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
        events, *matrices = ctx.saved_tensors
        grad_events = torch.empty_like(events) if ctx.needs_input_grad[0] else None
        grad_parameters = []
        for index, blocks in enumerate(matrices):
            num_groups = len(blocks)
            grad = grads[index].mT if ctx.is_token_major else _split_groups(grads[index].contiguous(), num_groups)
            grad_parameters.append(torch.bmm(_split_groups(events, num_groups), grad.mT).float())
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
