"""Autograd wrappers around the compiled (C++) CPU kernels of the neurons and the copy head.

The torch code defines each layer. A faster kernel runs in its place only if `has_kernels` and `matches_torch` are true.

The wrappers take float32 tensors and hand them to the kernels as NumPy views, without copying. Activations have the
axes [L, B, N] and are stored in one of two orders. A *time-major* tensor is contiguous as [L, B, N], and a
*feature-major* tensor is contiguous as [N, L, B].

Shapes: L tokens (time), B batch, N neurons.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from spikemesh.kernels import lif_backward, lif_forward
from spikemesh.kernels.spiking.copy_head import CopyFactors, copy_head_backward, copy_head_forward
from spikemesh.models.spiking.layers.fused.check import Case, draw, find_problem
from spikemesh.models.spiking.layers.memory_format import empty_like, is_feature_major, match_format, use_huge_pages

FloatArray = npt.NDArray[np.float32]
Draw = Callable[..., Tensor]
"""Returns random values between -2 and 2, given the size of each axis."""

KERNEL_DEVICES: tuple[str, ...] = ("cpu",)
"""The device types that the compiled kernels run on. Other devices use torch operations or Triton."""

_comparisons: dict[object, bool] = {}  # `torch.compile` would warn about `functools.cache`.


def has_kernels(*tensors: Tensor) -> bool:
    """Return whether the compiled kernels support all of these tensors, which must be float32 and on the CPU."""
    return all(x.device.type in KERNEL_DEVICES and x.dtype == torch.float32 for x in tensors)


def matches_torch(list_cases: Callable[[Draw], list[Case]]) -> bool:
    """Compare a kernel's outputs and gradients with those of its torch code, once per process. Warn if they differ."""
    if list_cases in _comparisons:
        return _comparisons[list_cases]
    random = partial(draw, torch.Generator().manual_seed(0))
    problem = find_problem(partial(list_cases, random), torch.device("cpu"), torch.float32)
    if problem is not None:
        message = "A kernel in %s differs from the torch code, which may have been edited. Using the slower torch code."
        logging.getLogger(__name__).warning(message, list_cases.__module__)
    return _comparisons.setdefault(list_cases, problem is None)


def _as_numpy(x: Tensor) -> FloatArray:
    """Return a NumPy view that shares the tensor's memory."""
    array: FloatArray = x.detach().numpy()
    return array


def _maybe_numpy(x: Tensor | None) -> FloatArray | None:
    return None if x is None else _as_numpy(x)


def _match_state_format(v: Tensor | None, x: Tensor) -> Tensor | None:
    """Convert potentials `v` [B, N] to the memory format of the currents `x` [L, B, N]."""
    if v is None:
        return None
    return v.T.contiguous().T if is_feature_major(x) else v.contiguous()


def _empty_state(x: Tensor) -> Tensor:
    """Allocate uninitialized potentials [B, N] in the memory format of the currents `x` [L, B, N]."""
    _, batch, neurons = x.shape
    if is_feature_major(x):
        return use_huge_pages(x.new_empty(neurons, batch)).T
    return use_huge_pages(x.new_empty(batch, neurons))


class CompiledLif(torch.autograd.Function):
    """Leaky integrate-and-fire (LIF) neurons over a sequence. `functional.lif` has the equations.

    It takes the input currents `x` [L, B, N], the initial potentials `v0` [B, N] or None for zeros, and each neuron's
    decay `beta` and `threshold` [N]. It returns the events (spikes) [L, B, N] and the final potentials [B, N].
    """

    @staticmethod
    def forward(
        ctx: Any,
        x: Tensor,
        v0: Tensor | None,
        beta: Tensor,
        threshold: Tensor,
        surrogate_slope: float,
        max_event: int,
    ) -> tuple[Tensor, Tensor]:
        x = x if is_feature_major(x) else x.contiguous()
        v0 = _match_state_format(v0, x)
        beta = beta.contiguous()
        threshold = threshold.contiguous()
        y = empty_like(x)
        v = _empty_state(x)
        inputs = _as_numpy(x), _maybe_numpy(v0), _as_numpy(beta), _as_numpy(threshold)
        lif_forward(*inputs, max_event=max_event, y=_as_numpy(y), v=_as_numpy(v), num_threads=torch.get_num_threads())
        ctx.save_for_backward(x, v0, beta, threshold)
        ctx.set_materialize_grads(False)
        ctx.surrogate_slope = surrogate_slope
        ctx.max_event = max_event
        return y, v

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_y: Tensor | None, grad_v: Tensor | None) -> tuple[Tensor | None, ...]:
        x, v0, beta, threshold = ctx.saved_tensors
        grad_x = empty_like(x)
        grad_beta = torch.empty_like(beta)
        grad_v0 = torch.empty_like(v0) if ctx.needs_input_grad[1] else None
        grad_threshold = torch.empty_like(threshold)
        lif_backward(
            _as_numpy(x),
            _maybe_numpy(v0),
            _as_numpy(beta),
            _as_numpy(threshold),
            ctx.surrogate_slope,
            _as_numpy(torch.zeros_like(x) if grad_y is None else match_format(grad_y, x)),
            _maybe_numpy(_match_state_format(grad_v, x)),
            max_event=ctx.max_event,
            grad_x=_as_numpy(grad_x),
            grad_v0=_maybe_numpy(grad_v0),
            grad_leak=_as_numpy(grad_beta),
            grad_threshold=_as_numpy(grad_threshold),
            num_threads=torch.get_num_threads(),
        )
        return grad_x, grad_v0, grad_beta, grad_threshold, None, None


class CompiledCopyHead(torch.autograd.Function):
    """The copy head, which raises the logits of recent tokens. `copy_head.py` has the equations.

    It takes the `logits` [L, B, V] after each of the last L `tokens` [T, B], and the fields of `copy_head.Factors`.
    """

    @staticmethod
    def forward(
        ctx: Any, logits: Tensor, tokens: Tensor, weight: Tensor, decay: Tensor, gain: Tensor, damping: Tensor
    ) -> Tensor:
        logits = logits.contiguous()
        tokens = tokens.contiguous()
        ctx.save_for_backward(logits, tokens)
        ctx.factors = CopyFactors(_as_numpy(weight), _as_numpy(decay), gain.item(), damping.item())
        output = empty_like(logits)
        copy_head_forward(_as_numpy(logits), tokens.numpy(), ctx.factors, output=_as_numpy(output))
        return output

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        logits, tokens = ctx.saved_tensors
        grad_logits = empty_like(logits)
        inputs = _as_numpy(logits), tokens.numpy(), ctx.factors, _as_numpy(grad.contiguous())
        grads = copy_head_backward(*inputs, grad_logits=_as_numpy(grad_logits))
        grad_weight = torch.from_numpy(grads.weight)
        grad_decay = torch.from_numpy(grads.decay)
        grad_gain = logits.new_tensor([grads.gain])
        grad_damping = logits.new_tensor([grads.damping])
        return grad_logits, None, grad_weight, grad_decay, grad_gain, grad_damping
