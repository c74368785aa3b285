"""Leaky integrate-and-fire (LIF) neurons as pure functions, with one time step per token.

A neuron adds its input current to its membrane potential, and sends an event when the potential reaches a threshold.
`beta` is the fraction of the potential that is retained from one step to the next, as in snnTorch. With `max_event=1`,
an event is a binary spike. Otherwise it is a graded spike, as on Loihi 2 (Orchard et al. 2021): a small integer that
says how far the potential exceeded the threshold.

The backward loops are written by hand. If autograd differentiated the indexing `x[t]`, every step would allocate a
gradient for the whole sequence, which takes quadratic time.

`lif` uses a C++ kernel on a CPU (`compiled`) and a Triton kernel on a GPU (`fused`). The loops of `_Lif` are the
fallback on a GPU where Triton fails, so they launch few kernels per time step and never wait for the device. `lif_step`
is the definition of all three. If it has been edited, `lif` calls it for each token instead.

Shapes: L tokens (time), B batch, N neurons. Activations have the axes [L, B, N], and may be stored with either time or
neurons as the outermost axis (see `memory_format`).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from functools import cache, partial
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from spikemesh.kernels.spiking.lif import get_event_unit
from spikemesh.models.spiking.layers.compiled import CompiledLif, Draw, has_kernels, matches_torch
from spikemesh.models.spiking.layers.fused.check import Case, draw
from spikemesh.models.spiking.layers.fused.neurons import fused_lif
from spikemesh.models.spiking.layers.fused.trial import FusedOp, find_broken_ops
from spikemesh.utils.hardware import explain_missing_triton

log = logging.getLogger("spikemesh.models.spiking.layers")

T = TypeVar("T")


def lif_step(
    x: Tensor, v: Tensor, beta: Tensor, threshold: Tensor, surrogate_slope: float = 2.0, *, max_event: int = 1
) -> tuple[Tensor, Tensor]:
    """Advance LIF neurons by one step, with a hard reset to zero.

        u[t] = beta * v[t-1] + x[t]
        s[t] = unit * min(1 + floor((u[t] - threshold) / unit), max_event) if u[t] >= threshold else 0
        v[t] = 0 if s[t] else u[t]

    The unit is sqrt(2 / (max_event + 1)), so a binary spike has the value 1. The gradients are those of `lif`.

    Args:
        x: Input currents [B, N].
        v: Membrane potentials after the previous step [B, N].
        beta: Fraction of the potential that is retained [N].
        threshold: Firing thresholds [N].
        surrogate_slope: Larger values narrow the surrogate gradient.
        max_event: The largest event in units, from 1 to 127.

    Returns:
        The events s and the potentials v after the reset, both [B, N].
    """
    u = torch.addcmul(x, beta, v)
    events = _compute_events(u, threshold, max_event)
    excess = (u - threshold).nan_to_num()  # A current may have overflowed float16.
    # This adds zero, and gives the events their gradient.
    events = events + (excess - excess.detach()) * arctan_surrogate(excess.detach(), surrogate_slope, max_event)
    return events, torch.where(u >= threshold, 0, u)


def _compute_events(u: Tensor, threshold: Tensor, max_event: int) -> Tensor:
    unit = get_event_unit(max_event)
    if max_event == 1:
        return (u >= threshold).to(u.dtype)
    units_above = (u - threshold).detach().mul_(1 / unit)
    levels = units_above.floor_().add_(1).clamp_(0, max_event)
    return levels.mul_(unit)


def arctan_surrogate(excess: Tensor, surrogate_slope: float, max_event: int = 1) -> Tensor:
    """Return the surrogate gradient ds/du at `excess` = u - threshold (Fang et al. 2021).

        ds/du = (surrogate_slope / 2) / (1 + (pi / 2 * surrogate_slope * distance / unit)**2)

    `distance` is measured from the interval in which events grow with u, so the gradient is constant there. For binary
    spikes, that interval is the threshold itself.
    """
    unit = get_event_unit(max_event)
    distance = excess - excess.clamp(0, (max_event - 1) * unit)
    distance.mul_(math.pi / 2 * surrogate_slope / unit)
    return distance.square_().add_(1.0).reciprocal_().mul_(surrogate_slope / 2)


class _Lif(torch.autograd.Function):
    """`lif` in torch operations. The backward pass treats the reset as a constant (Zenke & Vogels 2021).

    The notation follows `lif_step`. Below, ds, dx, dbeta and dthreshold are loss gradients, and g is that of u:

    g[t] = ds[t] * surrogate(u[t] - threshold) + beta * (s[t] == 0) * g[t+1]
    dx[t] = g[t]
    dbeta = sum g[t] * v[t-1]
    dthreshold = -sum ds[t] * surrogate(u[t] - threshold)

    Only the potentials u are saved. Saving half-precision currents instead would halve the memory, but recomputing u
    takes three more kernel launches per step, and launches are what limits these loops on a GPU.
    """

    @staticmethod
    def forward(
        ctx: Any, x: Tensor, v0: Tensor, beta: Tensor, threshold: Tensor, surrogate_slope: float, max_event: int = 1
    ) -> tuple[Tensor, Tensor]:
        potentials = x.to(v0.dtype, copy=True)
        v = v0
        zero = v0.new_zeros(())
        for u_t in potentials.unbind():
            u_t.addcmul_(beta, v)
            # Multiplying by a mask would turn a current that overflowed float16 into a NaN that never goes away.
            v = torch.where(u_t >= threshold, zero, u_t)
        ctx.save_for_backward(potentials, v0, beta, threshold)
        ctx.surrogate_slope = surrogate_slope
        ctx.max_event = max_event
        return _compute_events(potentials, threshold, max_event).to(x.dtype), v.clone()

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor | None, ...]:
        grad_events, grad_v = grads
        potentials, v0, beta, threshold = ctx.saved_tensors
        grad_u = arctan_surrogate(potentials - threshold, ctx.surrogate_slope, ctx.max_event)
        grad_u.mul_(grad_events)
        grad_threshold = -grad_u.sum((0, 1))
        silent = potentials < threshold
        carry = grad_v
        for g_t, silent_t in zip(reversed(grad_u.unbind()), reversed(silent.to(grad_u.dtype).unbind()), strict=True):
            carry = beta * g_t.addcmul_(silent_t, carry)
        previous = _shift_in(v0, potentials)
        previous[1:].masked_fill_(~silent[:-1], 0)
        return grad_u, carry, previous.mul_(grad_u).sum((0, 1)), grad_threshold, None, None


def _shift_in(first: Tensor, sequence: Tensor) -> Tensor:
    """Return a copy of `sequence` [L, B, N] that is delayed by one step and starts with `first` [B, N]."""
    return torch.cat([first.unsqueeze(0), sequence])[:-1]


def lif(
    x: Tensor, v0: Tensor | None, beta: Tensor, threshold: Tensor, surrogate_slope: float = 2.0, *, max_event: int = 1
) -> tuple[Tensor, Tensor]:
    """Apply `lif_step` along a sequence.

    The backward pass uses `arctan_surrogate` for the events and treats the reset as a constant.

    Args:
        x: Input currents [L, B, N]. They may be half precision even if `v0`, `beta` and `threshold` are float32.
        v0: Initial potentials [B, N], or None for zeros.
        beta: Fraction of the potential that is retained per step [N].
        threshold: Firing thresholds [N].
        surrogate_slope: Larger values narrow the surrogate gradient.
        max_event: The largest event in units, from 1 to 127.

    Returns:
        The events [L, B, N] and the final potentials [B, N]. Events have the dtype of `x` if that is a float type.

    Raises:
        ValueError: The shapes do not match, or `surrogate_slope` or `max_event` is out of range.
    """
    _check_shapes(x, v0, beta, threshold)
    if not 0 < surrogate_slope < math.inf:
        raise ValueError(f"surrogate_slope must be positive, got {surrogate_slope}")
    if not x.is_floating_point():  # Graded events are not integers.
        x = x.to(beta.dtype)
    if has_kernels(beta, threshold) and x.dtype in (torch.float16, torch.bfloat16):
        # Under autocast, matrices return half precision, which the compiled kernels do not read.
        events, v = lif(x.float(), v0, beta, threshold, surrogate_slope, max_event=max_event)
        return events.to(x.dtype), v
    options = surrogate_slope, max_event
    if not matches_torch(_list_step_cases):
        return _run_steps(x, beta.new_zeros(x.shape[1:]) if v0 is None else v0, beta, threshold, *options)
    if has_kernels(x, beta, threshold) and (v0 is None or has_kernels(v0)):
        events, v = CompiledLif.apply(x, v0, beta, threshold, *options)  # type: ignore[no-untyped-call]
        return events, v
    if v0 is None:
        v0 = x.new_zeros(x.shape[1:], dtype=beta.dtype)
    if _has_gpu_kernel(x, v0, beta, threshold):
        return fused_lif(x, v0, beta, threshold, *options)
    dtype = torch.promote_types(v0.dtype, beta.dtype)
    events, v = _Lif.apply(x, v0.to(dtype), beta, threshold, *options)  # type: ignore[no-untyped-call]
    return events, v


def _run_steps(
    x: Tensor, v: Tensor, beta: Tensor, threshold: Tensor, surrogate_slope: float, max_event: int
) -> tuple[Tensor, Tensor]:
    events = []
    for x_t in x.unbind():
        s_t, v = lif_step(x_t, v, beta, threshold, surrogate_slope, max_event=max_event)
        events.append(s_t)
    return torch.stack(events).to(x.dtype), v


def _list_step_cases(random: Draw) -> list[Case]:
    def bind(function: Callable[..., T], max_event: int) -> Callable[..., T]:
        return lambda *tensors: function(*tensors, 2.0, max_event)

    # With these values, all arithmetic is exact, so rounding cannot change an event.
    inputs = 4 * random(4, 3, 64), random(3, 64), (8 * random(64)).abs().round() / 16, random(64)
    kernels = CompiledLif.apply, _Lif.apply
    return [Case("lif", bind(kernel, n), bind(_run_steps, n), inputs) for kernel in kernels for n in (1, 7)]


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


def _has_gpu_kernel(x: Tensor, *others: Tensor) -> bool:
    if not x.is_cuda or x.dtype == torch.float64 or any(tensor.dtype != torch.float32 for tensor in others):
        return False
    return explain_missing_triton() is None and _passes_comparison(x.device, x.dtype)


@cache
def _passes_comparison(device: torch.device, dtype: torch.dtype) -> bool:
    """Compare the Triton kernel with the loops, once per GPU and dtype."""
    problem = find_broken_ops(device, dtype).get(FusedOp.LIF)
    if problem is not None:
        log.warning("The fused neuron kernel cannot be used on %s: %s. Using slower torch loops.", device, problem)
    return problem is None


def list_lif_cases(dtype: torch.dtype, shape: tuple[int, ...] = (11, 3, 100)) -> list[Case]:
    """Return the start-up comparison of the Triton kernel, for currents of `dtype` and `shape` [L, B, N]."""
    length, batch_size, num_neurons, *_ = shape
    random = partial(draw, torch.Generator().manual_seed(0))
    x = random(length, batch_size, num_neurons).to(dtype)
    # With these values, all arithmetic is exact, so rounding cannot change an event.
    beta = random(num_neurons).abs().round() / 2
    inputs = x, random(batch_size, num_neurons), beta, random(num_neurons)
    cases = []
    for max_event in (1, 7):  # binary and graded events
        fused = partial(fused_lif, surrogate_slope=2.0, max_event=max_event)
        plain = partial(_run_loops, max_event=max_event)
        cases.append(Case(FusedOp.LIF, fused, plain, inputs))
    return cases


def _run_loops(*tensors: Tensor, max_event: int) -> tuple[Tensor, Tensor]:
    events, v = _Lif.apply(*tensors, 2.0, max_event)  # type: ignore[no-untyped-call]
    return events, v


def call_with_recomputation(function: Callable[..., T], *args: object) -> T:
    """Call a deterministic function, saving only its arguments for the backward pass, which calls it again."""
    if not torch.is_grad_enabled():
        return function(*args)
    result: T = checkpoint(function, *args, use_reentrant=False, preserve_rng_state=False)
    return result
