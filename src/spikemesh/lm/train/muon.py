"""The optimizer Muon, which orthogonalizes each matrix's momentum by a Newton-Schulz iteration (Jordan et al. 2024).

Each iteration multiplies a matrix X by a polynomial of its Gram matrix X X^T. That keeps the singular vectors, and
moves the singular values towards 1.

Shape letters: G is the number of matrices, S is their shorter side, and L is their longer side.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from typing import Any, cast

import torch
from torch import Tensor

from spikemesh.lm.train.config import count_stacked

NUM_ITERATIONS = 5
COEFFICIENTS = 3.4445, -4.775, 2.0315
"""An iteration maps a singular value s to `a * s + b * s**3 + c * s**5`."""
EPSILON = 1e-12
MIN_GRAM_ASPECT_RATIO = 1.5
"""Above this ratio of L to S, iterating on the Gram matrix takes fewer operations."""


class Muon(torch.optim.Optimizer):
    """Muon for the matrices in the last two axes of each parameter. Parameters of one shape share their calls.

    `torch.optim.Muon` takes no block-sparse matrices, computes in bfloat16, which a T4 lacks, and keeps its momentum in
    float32, with which `sparse-10b` would not fit.

    Args:
        groups: Parameter groups, each with its `lr` and `weight_decay`.
        step_rms: The root mean square of a step, as a fraction of the learning rate.
        half: Whether the matrix products use float16.
    """

    def __init__(self, groups: list[dict[str, Any]], *, momentum: float, step_rms: float, half: bool = False) -> None:
        super().__init__(groups, {"momentum": momentum, "step_rms": step_rms, "half": half})

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for stack in _iter_stacks(group["params"]):
                momenta = _advance_momenta([self.state[values] for values in stack], stack, group["momentum"])
                directions = orthogonalize(momenta, half=group["half"])
                if group["weight_decay"]:
                    torch._foreach_mul_(stack, 1 - group["lr"] * group["weight_decay"])
                # The entries of an orthogonal matrix have a root mean square of 1 / sqrt(its longer side).
                step_size = group["lr"] * group["step_rms"] * math.sqrt(max(momenta.shape[-2:]))
                torch._foreach_add_(stack, directions.unbind(), alpha=-step_size)
                del momenta, directions  # The next stack needs their memory.


def _iter_stacks(parameters: list[Tensor]) -> Iterator[list[Tensor]]:
    """Yield the parameters that have gradients, in lists of one shape."""
    by_shape = defaultdict[tuple[int, ...], list[Tensor]](list)
    for values in parameters:
        if values.grad is not None:
            by_shape[values.shape].append(values)
    for shape, equals in by_shape.items():
        size = count_stacked(shape, on_cpu=equals[0].is_cpu)
        yield from (equals[start : start + size] for start in range(0, len(equals), size))


def _advance_momenta(states: list[dict[str, Tensor]], parameters: list[Tensor], beta: float) -> Tensor:
    """Average the gradients into the momenta. Return the stacked Nesterov momenta, divided by 1 - beta."""
    gradients = torch.stack([cast("Tensor", values.grad) for values in parameters])
    for state, gradient in zip(states, gradients, strict=True):
        if not state:  # Gradients are often too small for float16, so each matrix is divided by its Frobenius norm.
            state["directions"] = torch.zeros_like(gradient, dtype=torch.float16)
            state["norms"] = gradient.new_zeros((*gradient.shape[:-2], 1, 1))
    saved_directions = [state["directions"] for state in states]
    saved_norms = [state["norms"] for state in states]

    # Leaving out the factor 1 - beta saves two passes over the memory.
    directions = torch.stack(saved_directions)
    momenta = torch.addcmul(gradients, directions, torch.stack(saved_norms), value=beta / (1 - beta))
    norms = _measure_norms(momenta)
    torch.div(momenta, norms, out=directions)
    torch._foreach_copy_(saved_directions, directions.unbind())
    torch._foreach_copy_(saved_norms, (norms * (1 - beta)).unbind())
    return gradients.add_(momenta, alpha=beta)


def orthogonalize(matrices: Tensor, *, half: bool = False) -> Tensor:
    """Return matrices with the same singular vectors, whose singular values are about 1.

    A singular value ends between 0.68 and 1.21 if it was at least 1/500 of its matrix's Frobenius norm. Smaller ones
    end lower, and a matrix of zeros stays zero.

    Args:
        matrices: Float32 matrices in the last two axes. They may be overwritten.
        half: Whether to compute the products and the result in float16.
    """
    stacked = matrices.reshape(-1, *matrices.shape[-2:])
    # After this division, no value can overflow float16, and those that underflow are too small to matter.
    normalized = torch.empty_like(stacked, dtype=torch.float16) if half else stacked
    torch.div(stacked, _measure_norms(stacked), out=normalized)
    short_side, long_side = sorted(stacked.shape[1:])
    if not half and long_side > MIN_GRAM_ASPECT_RATIO * short_side:
        result = _iterate_on_gram(normalized)
    else:
        result = _iterate(normalized)
    return result.view(matrices.shape)


def _measure_norms(matrices: Tensor) -> Tensor:
    """Return the Frobenius norm [..., 1, 1] of each matrix in the last two axes, but never 0."""
    norms: Tensor = torch.linalg.vector_norm(matrices, dim=(-2, -1), keepdim=True) + EPSILON
    return norms


def _iterate(x: Tensor) -> Tensor:
    """Run the iteration on `x`, which is [G, S, L] or [G, L, S]."""
    for _ in range(NUM_ITERATIONS):
        factor = _compute_factor(_compute_gram(x))
        x = _multiply(factor, x)
    return x


def _iterate_on_gram(x: Tensor) -> Tensor:
    """Return the same as `_iterate`, but use the long side in only two products.

    Rounding gives the Gram matrix slightly negative eigenvalues, which each iteration multiplies by 12. They stay
    harmless in float32, but would not in float16.
    """
    gram = _compute_gram(x)
    factor = _compute_factor(gram)
    all_factors = factor
    for _ in range(NUM_ITERATIONS - 1):
        gram = factor @ gram @ factor.mT
        factor = _compute_factor(gram)
        all_factors = factor @ all_factors
    return _multiply(all_factors, x)


def _compute_gram(x: Tensor) -> Tensor:
    """Return the smaller of the two Gram matrices [G, S, S]."""
    return x @ x.mT if x.shape[1] <= x.shape[2] else x.mT @ x


def _compute_factor(gram: Tensor) -> Tensor:
    """Return the polynomial of `gram` [G, S, S] by which one iteration multiplies."""
    a, b, c = COEFFICIENTS
    factor = torch.baddbmm(gram, gram, gram, beta=b, alpha=c)
    factor.diagonal(dim1=1, dim2=2).add_(a)
    return factor


def _multiply(factor: Tensor, x: Tensor) -> Tensor:
    """Multiply the shorter side of `x` by `factor` [G, S, S]. The result is contiguous, like the weights."""
    return factor @ x if x.shape[1] <= x.shape[2] else x @ factor.mT
