"""Leaky integrate-and-fire (LIF) neurons as pure functions, with one time step per token.

A neuron adds its input current to its membrane potential, and sends an *event* when the potential reaches a threshold.
`beta` is the fraction of the potential that is retained from one step to the next, as in snnTorch. With `max_event=1`,
an event is a binary spike. Otherwise it is a graded spike, as on Loihi 2 (Orchard et al. 2021): a small integer that
says how far the potential exceeded the threshold.

The backward loops are written by hand. If autograd differentiated the indexing `x[t]`, every step would allocate a
gradient for the whole sequence, which takes quadratic time. The loops in this module are the reference implementation
for the fused kernels in the modules `compiled` (CPU) and `triton_lif` (GPU). They also run on GPUs where the fused
kernel does not, so they launch few kernels per time step and never wait for the device.

Shapes: L tokens (time), B batch, N neurons. Activations have the axes [L, B, N], and may be stored with either time or
neurons as the outermost axis (see `memory_format`).
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from functools import cache
from importlib.util import find_spec
from types import SimpleNamespace
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from spikemesh.kernels.spiking.lif import MAX_EVENT, get_event_unit
from spikemesh.lm.layers.compiled import CompiledLif, has_kernels

log = logging.getLogger("spikemesh.lm.layers")

T = TypeVar("T")


def lif_step(x: Tensor, v: Tensor, beta: Tensor, threshold: Tensor, *, max_event: int = 1) -> tuple[Tensor, Tensor]:
    """Advance LIF neurons by one step, with a hard reset to zero.

        u[t] = beta * v[t-1] + x[t]
        s[t] = unit * min(1 + floor((u[t] - threshold) / unit), max_event) if u[t] >= threshold else 0
        v[t] = 0 if s[t] else u[t]

    The unit is sqrt(2 / (max_event + 1)), so a binary spike has the value 1.

    Args:
        x: Input currents [B, N].
        v: Membrane potentials after the previous step [B, N].
        beta: Fraction of the potential that is retained [N].
        threshold: Firing thresholds [N].
        max_event: The largest event in units, from 1 to 127.

    Returns:
        The events s and the potentials v after the reset, both [B, N].
    """
    u = torch.addcmul(x, beta, v)
    return _compute_events(u, threshold, max_event), u * (u < threshold)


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
    """Reference implementation of `lif`. The backward pass treats the reset as a constant (Zenke & Vogels 2021).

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
    if v0 is None:
        if has_kernels(x, beta, threshold):
            events, v = CompiledLif.apply(x, None, beta, threshold, surrogate_slope, max_event)  # type: ignore[no-untyped-call]
            return events, v
        v0 = x.new_zeros(x.shape[1:], dtype=beta.dtype)
    kernel = _select_kernel(x, v0, beta, threshold)
    if kernel is not None:
        events, v = kernel.apply(x, v0, beta, threshold, surrogate_slope, max_event)
    else:
        dtype = torch.promote_types(v0.dtype, beta.dtype)
        events, v = _Lif.apply(x, v0.to(dtype), beta, threshold, surrogate_slope, max_event)  # type: ignore[no-untyped-call]
    return events, v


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
    if (
        x.is_cuda
        and all(tensor.dtype == torch.float32 for tensor in others)
        and x.dtype in _list_fused_dtypes(x.device)
        and find_fused_lif_problem(x.device) is None
    ):
        return _import_fused_lif()
    return None


def _import_fused_lif() -> Any:
    from spikemesh.lm.layers.triton_lif import TritonLif

    return TritonLif


@cache
def _list_fused_dtypes(device: torch.device) -> tuple[torch.dtype, ...]:
    """Return the dtypes of currents that the fused kernel can read on a GPU."""
    has_bfloat16 = torch.cuda.get_device_capability(device) >= (8, 0)
    return (torch.float32, torch.float16, *([torch.bfloat16] if has_bfloat16 else []))


def find_fused_lif_problem(device: torch.device) -> str | None:
    """Test the fused Triton neuron kernel on a device, against the plain-torch loops.

    Triton does not officially support GPUs below compute capability 8.0, such as the T4. `lif` therefore calls
    this function, and uses plain torch if it finds a problem. The test runs once per GPU, and a problem
    is logged once. It uses neither autograd nor the global random generator, so it can run inside any forward pass.

    Args:
        device: The device to test.

    Returns:
        None if the kernel works, or else the reason why it cannot be used, in one line.

    Raises:
        torch.OutOfMemoryError: The GPU had no memory left for the test. The next call repeats the test.
    """
    if device.type != "cuda":
        return f"{device} is not a CUDA device"
    return _test_gpu(torch.device("cuda", torch.cuda.current_device()) if device.index is None else device)


@cache
def _test_gpu(device: torch.device) -> str | None:
    problem = _test_fused_lif(device) if find_spec("triton") else "Triton is not installed"
    if problem is not None:
        log.warning("The fused neuron kernel cannot be used on %s: %s. Using slower torch loops.", device, problem)
    return problem


def _test_fused_lif(device: torch.device) -> str | None:
    try:
        for dtype in _list_fused_dtypes(device):
            for max_event in (1, MAX_EVENT):
                if not _matches_reference(_import_fused_lif(), device, dtype, max_event):
                    return f"wrong result for {dtype} currents and max_event={max_event}"
    except torch.OutOfMemoryError:
        raise
    except Exception as error:  # Triton, its C compiler and the driver raise many unrelated types
        if "out of memory" in str(error):  # Triton reports this as a RuntimeError
            raise torch.OutOfMemoryError(str(error)) from error
        # A compile error starts with a source listing and ends with the cause.
        cause = str(error).strip().rpartition("\n")[2]
        return f"Triton failed to compile or run it ({type(error).__name__}: {cause})"
    return None


def _matches_reference(kernel: Any, device: torch.device, dtype: torch.dtype, max_event: int) -> bool:
    """Return whether a kernel's outputs and gradients match the torch loops, for more than one block of lanes."""
    generator = torch.Generator().manual_seed(0)

    def draw(low: int, high: int, *shape: int) -> Tensor:
        """Draw multiples of 1/4, so that rounding cannot affect a threshold comparison."""
        return torch.randint(low, high, shape, generator=generator, device="cpu").float().div(4).to(device)

    length = 6
    batch = 3
    neurons = 50
    x, grad_y = (draw(-4, 9, length, batch, neurons).to(dtype) for _ in range(2))
    v0, grad_v = (draw(-3, 4, batch, neurons) for _ in range(2))
    beta = draw(0, 4, neurons)
    threshold = draw(1, 6, neurons)
    args = (x, v0, beta, threshold, 2.0, max_event)
    actual = _run_both_passes(kernel, args, (grad_y, grad_v))
    expected = _run_both_passes(_Lif, args, (grad_y, grad_v))
    return all(
        torch.allclose(one.float(), other.float(), rtol=1e-4 + torch.finfo(one.dtype).eps, atol=1e-4)
        for one, other in zip(actual, expected, strict=True)
    )


def _run_both_passes(function: Any, args: tuple[object, ...], grads: tuple[Tensor, ...]) -> list[Tensor]:
    """Return the outputs and the input gradients of an autograd function.

    This bypasses autograd, because an enclosing activation checkpoint would count the saved tensors as its own.
    """
    ctx = SimpleNamespace()
    ctx.save_for_backward = lambda *tensors: setattr(ctx, "saved_tensors", tensors)
    results = (*function.forward(ctx, *args), *function.backward(ctx, *grads))
    return [result for result in results if result is not None]


def call_with_recomputation(function: Callable[..., T], *args: object) -> T:
    """Call a deterministic function, saving only its arguments for the backward pass, which calls it again."""
    if not torch.is_grad_enabled():
        return function(*args)
    result: T = checkpoint(function, *args, use_reentrant=False, preserve_rng_state=False)
    return result
