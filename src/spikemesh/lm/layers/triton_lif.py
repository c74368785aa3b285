"""Fused Triton kernels that run leaky integrate-and-fire neurons on a GPU. `functional.lif` describes the arguments.

The forward pass keeps the membrane potentials in registers and does not save them. The backward pass first recomputes
the potentials from the input currents, and then walks from the last step to the first to compute the gradients. If the
currents are float32, the recomputed potentials are stored in the buffer for the currents' gradient, to save memory.
Each gradient overwrites a potential that is no longer needed.

Currents and events may be bfloat16 or float16. Potentials, parameters and sums are float32.

These kernels have never run on a GPU. The tests run them in Triton's interpreter and compile them for sm_75 and sm_80.
`functional.find_fused_lif_problem` checks them on the user's GPU before their first use.

Shapes: L tokens (time), B batch, N neurons. A lane is one neuron in one batch row. All arrays are contiguous.
"""

from __future__ import annotations

import math
from typing import Any

import torch
import triton
import triton.language as tl
from torch import Tensor
from torch.autograd.function import once_differentiable

from spikemesh.kernels.spiking.lif import get_event_unit

BLOCK_SIZE = 128
"""Lanes per Triton program. Small blocks give enough programs to occupy the whole GPU even with a small batch."""
NUM_WARPS = BLOCK_SIZE // 32
"""One thread per lane. The thread that overwrites a potential with its gradient is then the only one that reads it."""

# By default, Triton compiles separate kernels for sizes of 1 and for multiples of 16. With one lane per thread there is
# nothing to vectorize, and the start-up test would not cover those kernels.
_SIZES = ("num_steps", "num_lanes", "num_neurons")

# Triton reads a kernel's annotations as its own types and rejects `Any`, so run-time arguments have none.


@triton.jit(do_not_specialize=_SIZES)  # type: ignore[untyped-decorator]
def _forward(  # type: ignore[no-untyped-def]
    x,
    v0,
    beta,
    threshold,
    y,
    v_last,
    unit,
    inverse_unit,
    max_event,
    num_steps,
    num_lanes,
    num_neurons,
    block_size: tl.constexpr,
) -> None:
    """Run the neurons, writing their events to `y` and their final potentials to `v_last`.

    `max_event` is a float, so that Triton compiles the same kernel for all of its values.
    """
    lane = tl.program_id(0).to(tl.int64) * block_size + tl.arange(0, block_size)
    in_bounds = lane < num_lanes
    decay = tl.load(beta + lane % num_neurons)
    theta = tl.load(threshold + lane % num_neurons)
    v = tl.load(v0 + lane, mask=in_bounds, other=0.0)
    # Advance the 64-bit pointers, because an offset `step * num_lanes` could overflow 32 bits.
    x += lane
    y += lane
    for _ in range(num_steps):
        # An explicit fma rounds the same way in both kernels, so the backward pass recomputes the same events.
        v = tl.fma(decay, v, tl.load(x, mask=in_bounds, other=0.0).to(tl.float32))
        level = tl.minimum(tl.floor((v - theta) * inverse_unit) + 1.0, max_event)
        tl.store(y, tl.where(v >= theta, level * unit, 0.0), mask=in_bounds)
        v = tl.where(v >= theta, 0.0, v)
        x += num_lanes
        y += num_lanes
    tl.store(v_last + lane, v, mask=in_bounds)


@triton.jit(do_not_specialize=_SIZES)  # type: ignore[untyped-decorator]
def _backward(  # type: ignore[no-untyped-def]
    x,
    v0,
    beta,
    threshold,
    grad_y,
    grad_v,
    potentials,
    grad_x,
    grad_v0,
    grad_beta,
    grad_threshold,
    slope,
    height,
    span,
    num_steps,
    num_lanes,
    num_neurons,
    block_size: tl.constexpr,
) -> None:
    """Compute the gradients. `grad_beta` and `grad_threshold` are per lane, so the caller sums them over the batch.

    `potentials` is scratch space and may be the same buffer as `grad_x`. Events grow while the potential is between 0
    and `span` above the threshold. With `distance` as its distance from that interval, the surrogate gradient of an
    event is `height / (1 + (slope * distance)**2)`.
    """
    lane = tl.program_id(0).to(tl.int64) * block_size + tl.arange(0, block_size)
    in_bounds = lane < num_lanes
    decay = tl.load(beta + lane % num_neurons)
    theta = tl.load(threshold + lane % num_neurons)
    v_initial = tl.load(v0 + lane, mask=in_bounds, other=0.0)
    x += lane
    potentials += lane
    grad_y += lane
    grad_x += lane
    u = v_initial
    v = v_initial
    for _ in range(num_steps):
        u = tl.fma(decay, v, tl.load(x, mask=in_bounds, other=0.0).to(tl.float32))
        tl.store(potentials, u, mask=in_bounds)
        v = tl.where(u >= theta, 0.0, u)
        x += num_lanes
        potentials += num_lanes
        grad_y += num_lanes
        grad_x += num_lanes
    tl.debug_barrier()  # other threads may read the potentials stored above

    carry = tl.load(grad_v + lane, mask=in_bounds, other=0.0)
    sum_beta = tl.full((block_size,), 0.0, tl.float32)
    sum_threshold = tl.full((block_size,), 0.0, tl.float32)
    potentials -= num_lanes
    for step in range(num_steps):
        grad_y -= num_lanes
        grad_x -= num_lanes
        potentials -= num_lanes
        has_previous = in_bounds & (tl.full((block_size,), 1, tl.int32) + step < num_steps)
        u_previous = tl.load(potentials, mask=has_previous, other=0.0)
        v_previous = tl.where(u_previous >= theta, 0.0, u_previous)
        v_previous = tl.where(has_previous, v_previous, v_initial)
        g = tl.load(grad_y, mask=in_bounds, other=0.0).to(tl.float32)
        excess = u - theta
        distance = slope * (excess - tl.minimum(tl.maximum(excess, 0.0), span))
        g = g * (height / (1.0 + distance * distance))
        sum_threshold -= g
        g += tl.where(u >= theta, 0.0, carry)
        sum_beta += g * v_previous
        carry = decay * g
        tl.store(grad_x, g, mask=in_bounds)
        u = u_previous
    tl.store(grad_v0 + lane, carry, mask=in_bounds)
    tl.store(grad_beta + lane, sum_beta, mask=in_bounds)
    tl.store(grad_threshold + lane, sum_threshold, mask=in_bounds)


class TritonLif(torch.autograd.Function):
    """`functional.lif` on a GPU."""

    @staticmethod
    def forward(
        ctx: Any, x: Tensor, v0: Tensor, beta: Tensor, threshold: Tensor, surrogate_slope: float, max_event: int = 1
    ) -> tuple[Tensor, Tensor]:
        inputs = [tensor.contiguous() for tensor in (x, v0, beta, threshold)]
        y = x.new_empty(x.shape)
        v = v0.new_empty(v0.shape)
        unit = get_event_unit(max_event)
        _launch(_forward, *inputs, y, v, unit, 1 / unit, float(max_event))
        ctx.save_for_backward(*inputs)
        ctx.surrogate_slope = surrogate_slope
        ctx.max_event = max_event
        return y, v

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_y: Tensor, grad_v: Tensor) -> tuple[Tensor | None, ...]:
        x, v0, beta, threshold = ctx.saved_tensors
        grad_x, grad_v0, lane_grad_beta, lane_grad_threshold = (torch.empty_like(like) for like in (x, v0, v0, v0))
        potentials = grad_x if grad_x.dtype == v0.dtype else torch.empty_like(x, dtype=v0.dtype)
        arrays = (x, v0, beta, threshold, grad_y.contiguous(), grad_v.contiguous(), potentials)
        grads = (grad_x, grad_v0, lane_grad_beta, lane_grad_threshold)
        unit = get_event_unit(ctx.max_event)
        slope = math.pi / 2 * ctx.surrogate_slope / unit
        height = ctx.surrogate_slope / 2
        span = (ctx.max_event - 1) * unit
        _launch(_backward, *arrays, *grads, slope, height, span)
        return grad_x, grad_v0, lane_grad_beta.sum(0), lane_grad_threshold.sum(0), None, None


def _launch(kernel: Any, x: Tensor, *args: Tensor | float) -> None:
    """Run a kernel with one thread per lane of the currents `x` [L, B, N]."""
    num_steps, batch, num_neurons = x.shape
    num_lanes = batch * num_neurons
    if num_lanes == 0:
        return
    launch = kernel[(triton.cdiv(num_lanes, BLOCK_SIZE),)]
    # Triton launches on the current GPU, wherever the tensors are.
    with torch.cuda.device_of(x):  # type: ignore[no-untyped-call]
        launch(x, *args, num_steps, num_lanes, num_neurons, BLOCK_SIZE, num_warps=NUM_WARPS)
