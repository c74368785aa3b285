"""Leaky integrate-and-fire (LIF) neurons as pure functions, with one time step per token.

A neuron adds its input current to its membrane potential, and emits a spike when the potential reaches a threshold.
`beta` is the fraction of the potential that is retained from one step to the next, as in snnTorch.

The backward loops are written by hand. If autograd differentiated the indexing `x[t]`, every step would allocate a
gradient for the whole sequence, which takes quadratic time. The loops in this module are the reference implementation
for the fused kernels in the modules `compiled` (CPU) and `triton_lif` (GPU).

Shapes: L tokens (time), B batch, N neurons. Activations have the axes [L, B, N], and may be stored with either time or
neurons as the outermost axis (see `memory_format`).
"""

from __future__ import annotations

import math
from functools import cache
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor

from spikemesh.kernels import MAX_BURST
from spikemesh.snn.compiled import CompiledLif, has_kernels


def lif_step(x: Tensor, v: Tensor, beta: Tensor, threshold: Tensor, *, bursts: bool = False) -> tuple[Tensor, Tensor]:
    """Advance LIF neurons by one step, with a hard reset to zero.

        u[t] = beta * v[t-1] + x[t]
        s[t] = 1 if u[t] >= threshold else 0
        v[t] = 0 if s[t] else u[t]

    Args:
        x: Input currents [B, N].
        v: Membrane potentials after the previous step [B, N].
        beta: Fraction of the potential that is retained [N].
        threshold: Firing thresholds [N].
        bursts: Emit up to 3 spikes: s[t] is the number of k in 1..3 with u[t] >= k * threshold.

    Returns:
        The spikes s and the potentials v after the reset, both [B, N].
    """
    u = torch.addcmul(x, beta, v)
    return _count_spikes(u, threshold, bursts), u * (u < threshold)


def _count_spikes(u: Tensor, threshold: Tensor, bursts: bool) -> Tensor:
    s = (u >= threshold).to(u.dtype)
    for k in range(2, MAX_BURST + 1 if bursts else 2):
        s += u >= k * threshold
    return s


def arctan_surrogate(distance: Tensor, surrogate_slope: float) -> Tensor:
    """Return the surrogate gradient ds/du at `distance` = u - threshold (Fang et al. 2021).

    ds/du = (surrogate_slope / 2) / (1 + (pi / 2 * surrogate_slope * distance)**2)
    """
    return distance.mul(math.pi / 2 * surrogate_slope).square_().add_(1.0).reciprocal_().mul_(surrogate_slope / 2)


def _compute_distance(u: Tensor, threshold: Tensor, bursts: bool) -> Tensor:
    """Return the argument of the surrogate gradient: how far the potential `u` is from the threshold.

    With bursts, a neuron fires at 1, 2 and 3 times the threshold. The result is then the distance from the interval
    [threshold, 3.5 * threshold], which includes a margin beyond the last spike. The surrogate gradient is constant
    within that interval and falls off outside it.
    """
    if not bursts:
        return u - threshold
    return torch.maximum(threshold - u, u - (MAX_BURST + 0.5) * threshold).clamp_min_(0)


class _Lif(torch.autograd.Function):
    """Reference implementation of `lif`. The backward pass treats the reset as a constant (Zenke & Vogels 2021).

    The notation follows `lif_step`. Below, ds, dx, dbeta and dthreshold are loss gradients, and g is that of u:

    g[t] = ds[t] * surrogate(u[t] - threshold) + beta * (1 - s[t]) * g[t+1]
    dx[t] = g[t]
    dbeta = sum g[t] * v[t-1]
    dthreshold = -sum ds[t] * surrogate(u[t] - threshold) * max(s[t], 1)
    """

    @staticmethod
    def forward(
        ctx: Any, x: Tensor, v0: Tensor, beta: Tensor, threshold: Tensor, surrogate_slope: float, bursts: bool = False
    ) -> tuple[Tensor, Tensor]:
        potentials = torch.empty_like(x)
        v = v0
        for x_t, u_t in zip(x.unbind(), potentials.unbind(), strict=True):
            torch.addcmul(x_t, beta, v, out=u_t)
            v = u_t * (u_t < threshold)
        spikes = _count_spikes(potentials, threshold, bursts)
        ctx.save_for_backward(potentials, spikes, v0, beta, threshold)
        ctx.surrogate_slope, ctx.bursts = surrogate_slope, bursts
        return spikes, v.clone()

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        grad_spikes, grad_v = grads
        potentials, spikes, v0, beta, threshold = ctx.saved_tensors
        distance = _compute_distance(potentials, threshold, ctx.bursts)
        grad_u = arctan_surrogate(distance, ctx.surrogate_slope).mul_(grad_spikes)
        grad_threshold = -(grad_u * spikes.clamp_min(1)).sum((0, 1))
        silent = (spikes == 0).to(potentials.dtype)
        carry = grad_v
        for g_t, silent_t in zip(reversed(grad_u.unbind()), reversed(silent.unbind()), strict=True):
            g_t.addcmul_(silent_t, carry)
            carry = beta * g_t
        previous = torch.cat([v0.unsqueeze(0), potentials * silent])[:-1]
        grad_beta = previous.mul_(grad_u).sum((0, 1))
        return grad_u, carry, grad_beta, grad_threshold, None, None


def lif(
    x: Tensor, v0: Tensor | None, beta: Tensor, threshold: Tensor, surrogate_slope: float = 2.0, *, bursts: bool = False
) -> tuple[Tensor, Tensor]:
    """Apply `lif_step` along a sequence.

    The backward pass uses `arctan_surrogate` for the spikes and treats the reset as a constant.

    Args:
        x: Input currents [L, B, N]. They may be half precision even if `v0`, `beta` and `threshold` are float32.
        v0: Initial potentials [B, N], or None for zeros.
        beta: Fraction of the potential that is retained per step [N].
        threshold: Firing thresholds [N].
        surrogate_slope: Larger values narrow the surrogate gradient.
        bursts: Emit up to 3 spikes per step.

    Returns:
        The spikes [L, B, N] with the dtype of `x`, and the final potentials [B, N].
    """
    _check_shapes(x, v0, beta, threshold)
    if v0 is None:
        if has_kernels(x, beta, threshold):
            spikes, v = CompiledLif.apply(x, None, beta, threshold, surrogate_slope, bursts)  # type: ignore[no-untyped-call]
            return spikes, v
        v0 = x.new_zeros(x.shape[1:], dtype=beta.dtype)
    kernel = _select_kernel(x, v0, beta, threshold)
    if kernel is not None:
        spikes, v = kernel.apply(x, v0, beta, threshold, surrogate_slope, bursts)
    else:
        dtype = torch.promote_types(v0.dtype, beta.dtype)
        spikes, v = _Lif.apply(x.to(dtype), v0.to(dtype), beta, threshold, surrogate_slope, bursts)  # type: ignore[no-untyped-call]
    return spikes.to(x.dtype), v


def _check_shapes(x: Tensor, v0: Tensor | None, *per_neuron: Tensor) -> None:
    if (
        x.ndim != 3
        or any(tensor.shape != x.shape[2:] for tensor in per_neuron)
        or (v0 is not None and v0.shape != x.shape[1:])
    ):
        shapes = " and ".join(str([*tensor.shape]) for tensor in (*per_neuron, *([] if v0 is None else [v0])))
        raise ValueError(
            "expected currents [token, batch, neuron], beta and threshold [neuron] and potentials [batch, neuron], "
            f"got currents {[*x.shape]} and other arguments of shape {shapes}"
        )


def _select_kernel(x: Tensor, *others: Tensor) -> Any:
    """Return the fused autograd function that supports these tensors, or None if there is none."""
    if has_kernels(x, *others):
        return CompiledLif
    if x.is_cuda and all(tensor.dtype == torch.float32 for tensor in others) and _has_triton():
        from spikemesh.snn.triton_lif import TritonLif

        return TritonLif
    return None


@cache
def _has_triton() -> bool:
    """Return whether Triton is installed. The CUDA builds of torch include it on Linux."""
    return find_spec("triton") is not None


class _LeakyIntegral(torch.autograd.Function):
    """Reference implementation of `leaky_integral`.

    With dx and dy as the loss gradients of x and y, the backward pass computes dx[t] = dy[t] + beta * dx[t+1].
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, y0: Tensor, beta: Tensor) -> Tensor:
        y = torch.empty_like(x)
        last = y0
        for x_t, y_t in zip(x.unbind(), y.unbind(), strict=True):
            torch.addcmul(x_t, beta, last, out=y_t)
            last = y_t
        ctx.save_for_backward(y, y0, beta)
        return y

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        y, y0, beta = ctx.saved_tensors
        grad = grads[0].clone()
        carry = torch.zeros_like(y0)
        for g_t in reversed(grad.unbind()):
            carry = g_t.addcmul_(beta, carry)
        previous = torch.cat([y0.unsqueeze(0), y])[:-1]
        return grad, beta * carry, previous.mul_(grad).sum((0, 1))


def leaky_integral(x: Tensor, y0: Tensor, beta: Tensor) -> Tensor:
    """Integrate currents without spiking: y[t] = beta * y[t-1] + x[t].

    Args:
        x: Input currents [L, B, N].
        y0: Potentials before the first step [B, N].
        beta: Fraction of the potential that is retained per step [N].

    Returns:
        The potentials [L, B, N] with the dtype of `y0`.
    """
    _check_shapes(x, y0, beta)
    x = x.to(y0.dtype)
    kernel = _select_kernel(x, y0, beta)
    if kernel is not None:
        y, _ = kernel.apply(x, y0, beta, None, 0.0, False)
    else:
        y = _LeakyIntegral.apply(x, y0, beta)  # type: ignore[no-untyped-call]
    return y  # type: ignore[no-any-return]
