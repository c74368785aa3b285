"""The optimizer Muon, which orthogonalizes each matrix's momentum by a Newton-Schulz iteration (Jordan et al. 2024).

Each iteration multiplies a matrix X by a polynomial of its Gram matrix X X^T. That keeps the singular vectors, and
moves the singular values towards 1.

Shape letters: G is the number of matrices, S is their shorter side, and L is their longer side.
"""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor

NUM_ITERATIONS = 5
COEFFICIENTS = 3.4445, -4.775, 2.0315
"""An iteration maps a singular value s to `a * s + b * s**3 + c * s**5`."""
EPSILON = 1e-12
MIN_GRAM_ASPECT_RATIO = 1.5
"""Above this ratio of L to S, iterating on the Gram matrix takes fewer operations."""


class Muon(torch.optim.Optimizer):
    """Muon for the matrices in the last two axes of each parameter. `step` overwrites the gradients.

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
            for values in group["params"]:  # One tensor at a time, which bounds the temporary memory.
                if values.grad is None:
                    continue
                nesterov_momentum = _advance_momentum(self.state[values], values.grad, group["momentum"])
                if group["weight_decay"]:
                    values.mul_(1 - group["lr"] * group["weight_decay"])
                # The entries of an orthogonal matrix have a root mean square of 1 / sqrt(its longer side).
                step_size = group["lr"] * group["step_rms"] * math.sqrt(max(values.shape[-2:]))
                values.sub_(orthogonalize(nesterov_momentum, half=group["half"]), alpha=step_size)


def _advance_momentum(state: dict[str, Tensor], gradient: Tensor, beta: float) -> Tensor:
    """Average `gradient` into the momentum. Return the Nesterov momentum, which overwrites `gradient`."""
    if not state:  # Gradients are often too small for float16, so each matrix is stored divided by its Frobenius norm.
        state["directions"] = gradient.new_zeros(gradient.shape, dtype=torch.float16)
        state["norms"] = gradient.new_zeros((*gradient.shape[:-2], 1, 1))
    momentum = state["directions"] * state["norms"]  # in float32
    momentum.lerp_(gradient, 1 - beta)
    gradient.lerp_(momentum, beta)
    state["norms"].copy_(normalize_(momentum))
    state["directions"].copy_(momentum)
    return gradient


def orthogonalize(matrices: Tensor, *, half: bool = False) -> Tensor:
    """Return matrices with the same singular vectors, whose singular values are about 1.

    A singular value ends between 0.68 and 1.21 if it was at least 1/500 of its matrix's Frobenius norm. Smaller ones
    end lower, and a matrix of zeros stays zero.

    Args:
        matrices: Float32 matrices in the last two axes. They are overwritten.
        half: Whether to compute the products and the result in float16.
    """
    stacked = matrices.reshape(-1, *matrices.shape[-2:])
    normalize_(stacked)  # Now no value can overflow float16, and those that underflow are too small to matter.
    short_side, long_side = sorted(stacked.shape[1:])
    if half:
        result = _iterate(stacked.half())
    elif long_side > MIN_GRAM_ASPECT_RATIO * short_side:
        result = _iterate_on_gram(stacked)
    else:
        result = _iterate(stacked)
    return result.view(matrices.shape)


def normalize_(matrices: Tensor) -> Tensor:
    """Divide each matrix in the last two axes by its Frobenius norm, in place. Return the divisors [..., 1, 1]."""
    norms: Tensor = torch.linalg.vector_norm(matrices, dim=(-2, -1), keepdim=True) + EPSILON
    matrices.div_(norms)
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
