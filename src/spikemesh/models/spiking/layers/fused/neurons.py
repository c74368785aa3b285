"""A layer of leaky integrate-and-fire (LIF) neurons on a GPU, fused with the elementwise work around it:

    events[destination] = LIF(conv(norm(x + branch)))       `read_stream`, for neurons that read the residual stream
    events[destination] = LIF(norm(x * silu(gate)))         `read_currents`, for a block's hidden neurons

`model/fused.py` calls these two, and `fused_lif` runs only the neurons, for `functional.lif`. `branch` is what the
previous layer adds to the stream. Events are the neurons' outputs, and `destination` *shuffles* (permutes) them for the
next block-sparse matrix. A *lane* is one neuron in one batch row, which the kernel follows through time.

Activations are feature-major: contiguous as [N, L, B], for N neurons, L tokens (time) and a batch of B. A neuron's
events are then one block of memory, so a shuffle costs nothing: each neuron stores its block where it belongs. States
have the shapes that the plain layers use, and are float32.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd.function import once_differentiable

from spikemesh.kernels.spiking.lif import get_event_unit
from spikemesh.models.spiking.layers.fused import norm
from spikemesh.models.spiking.layers.fused.launch import count_blocks, launch

MAX_TAPS = 4
"""The longest convolution that the kernel keeps in registers."""
NUM_WARPS = 2
"""Small programs spread the few lanes of a small micro-batch over all of a GPU's multiprocessors."""
BLOCK_SIZE = 32 * NUM_WARPS
"""Lanes per program. That is one per thread, which leaves the registers for the tokens that it loads in advance."""
GROUP_SIZE = 4
"""The tokens that a lane loads at once. It holds two such groups, and more would take too many registers."""


@dataclass(frozen=True, kw_only=True)
class Neurons:
    """The parameters of a layer: the decay `beta` and the `threshold` [N], and the options of `functional.lif`.

    Attributes:
        destination: The row of the events to which each neuron writes, as int64 [N].
        normalize: Whether the currents pass through an RMS norm.
    """

    beta: Tensor
    threshold: Tensor
    destination: Tensor
    surrogate_slope: float
    max_event: int
    normalize: bool


class Activity(NamedTuple):
    """What a population did: its events, its final potentials [B, N], and each lane's number of events [N, B]."""

    events: Tensor
    v: Tensor
    event_counts: Tensor


def read_stream(
    u: Tensor, branch: Tensor, taps: Tensor, past: Tensor, neurons: Neurons, v: Tensor
) -> tuple[Tensor, Tensor, Activity]:
    """Add `branch` to the float32 stream `u`, and run neurons on the sum. The events have the dtype of `branch`.

    `taps` [N, K] are the convolution's weights, `past` [B, K - 1, N] its earlier inputs, and `v` [B, N] the potentials.

    Returns:
        The sum, the convolution's next `past`, and the activity.
    """
    num_unused = MAX_TAPS - taps.shape[1]
    past = past.permute(1, 2, 0)
    if num_unused:
        taps = F.pad(taps, (0, num_unused))
        past = F.pad(past, (0, 0, 0, 0, num_unused, 0))
    stream, past, activity = _apply(torch.empty_like(branch), u, branch, taps, past, neurons, v, is_gated=False)
    return stream, past[num_unused:].permute(2, 0, 1), activity


def read_currents(x: Tensor, neurons: Neurons, v: Tensor, *, is_gated: bool, events: Tensor) -> Activity:
    """Run neurons on `x` [N, L, B]. If `is_gated`, `x` has N more rows, which are the gates.

    The neurons write into `events`, whose other rows stay as they are. Several parts can thus fill one tensor.
    """
    _, _, activity = _apply(events, x, None, None, None, neurons, v, is_gated=is_gated)
    return activity


def fused_lif(
    x: Tensor, v0: Tensor, beta: Tensor, threshold: Tensor, surrogate_slope: float, max_event: int
) -> tuple[Tensor, Tensor]:
    """Compute `functional.lif`, whose currents are [L, B, N].

    The kernel treats each neuron in each batch row as a neuron of its own, so time-major tensors need no transpose.
    """
    length, batch_size, num_neurons = x.shape
    num_lanes = batch_size * num_neurons
    neurons = Neurons(
        beta=beta.repeat(batch_size),
        threshold=threshold.repeat(batch_size),
        destination=torch.arange(num_lanes, device=x.device),
        surrogate_slope=surrogate_slope,
        max_event=max_event,
        normalize=False,
    )
    lanes = x.contiguous().view(length, num_lanes, 1).transpose(0, 1)
    activity = read_currents(lanes, neurons, v0.reshape(1, num_lanes), is_gated=False, events=torch.empty_like(lanes))
    return activity.events.transpose(0, 1).reshape(x.shape), activity.v.reshape(v0.shape)


def _apply(
    events: Tensor,
    x: Tensor,
    branch: Tensor | None,
    taps: Tensor | None,
    past: Tensor | None,
    neurons: Neurons,
    v: Tensor,
    *,
    is_gated: bool,
) -> tuple[Tensor, Tensor, Activity]:
    """Call `_Population`, which needs every differentiable tensor as an argument of its own."""
    tensors = events, x, branch, taps, past, neurons.beta, neurons.threshold, v.T
    events, stream, last_past, v, event_counts = _Population.apply(*tensors, neurons, is_gated)  # type: ignore[no-untyped-call]
    return stream, last_past, Activity(events, v.T, event_counts)


class _Population(torch.autograd.Function):
    """Potentials are [N, B] here, and the past is [3, N, B]. `branch`, `taps` and `past` are all given or all None."""

    @staticmethod
    def forward(
        ctx: Any,
        events: Tensor,
        x: Tensor,
        branch: Tensor | None,
        taps: Tensor | None,
        past: Tensor | None,
        beta: Tensor,
        threshold: Tensor,
        v0: Tensor,
        neurons: Neurons,
        is_gated: bool,
    ) -> tuple[Tensor | None, ...]:
        num_neurons = len(v0)
        currents = norm.add_and_measure(x, branch, is_gated=is_gated, normalize=neurons.normalize)
        values = currents.x[:num_neurons]
        past = _make_contiguous(past)
        v0 = v0.contiguous()
        # Save potential - threshold. In 16 bits, the potential itself would be too coarse near the threshold.
        excess = torch.empty_like(values, dtype=events.dtype)
        last_past = None if past is None else torch.empty_like(past)
        last_v = torch.empty_like(v0)
        event_counts = torch.empty_like(v0)
        unit = get_event_unit(neurons.max_event)
        _launch_lanes(
            "neurons.forward",
            excess,
            x=values,
            gate=x[num_neurons:] if is_gated else None,
            scale=currents.scale,
            taps=_make_contiguous(taps),
            past=past,
            beta=beta.contiguous(),
            threshold=threshold.contiguous(),
            v0=v0,
            destination=neurons.destination,
            events=events,
            last_past=last_past,
            last_v=last_v,
            event_counts=event_counts,
            unit=unit,
            inverse_unit=1 / unit,
            max_event=float(neurons.max_event),
        )
        needs_currents = neurons.normalize or is_gated or branch is not None
        saved_currents = (currents.x, currents.scale) if needs_currents else (None, None)
        ctx.save_for_backward(*saved_currents, taps, past, beta, threshold, v0, excess)
        ctx.mark_dirty(events)
        ctx.mark_non_differentiable(event_counts)
        ctx.neurons = neurons
        ctx.is_gated = is_gated
        return events, None if branch is None else currents.x, last_past, last_v, event_counts

    @staticmethod
    @once_differentiable
    def backward(
        ctx: Any, grad_events: Tensor, grad_stream: Tensor | None, grad_last_past: Tensor | None, grad_v: Tensor, _: Any
    ) -> tuple[Tensor | None, ...]:
        x, scale, taps, past, beta, threshold, v0, excess = ctx.saved_tensors
        neurons = ctx.neurons
        grad_events = _match_strides(grad_events, excess)
        grad_normed = torch.empty_like(excess)
        grad_past = None if past is None else torch.empty_like(past)
        grad_v0 = torch.empty_like(v0)
        lane_grads = v0.new_empty(2 if taps is None else 2 + MAX_TAPS, *v0.shape)
        unit = get_event_unit(neurons.max_event)
        _launch_lanes(
            "neurons.backward",
            excess,
            x=None if taps is None else x,
            scale=None if taps is None else scale,
            taps=_make_contiguous(taps),
            past=past,
            beta=beta.contiguous(),
            threshold=threshold.contiguous(),
            v0=v0,
            destination=neurons.destination,
            grad_events=grad_events,
            grad_last_past=_make_contiguous(grad_last_past),
            grad_last_v=grad_v.contiguous(),
            grad_normed=grad_normed,
            grad_beta=lane_grads[0],
            grad_threshold=lane_grads[1],
            grad_taps=None if taps is None else lane_grads[2:],
            grad_past=grad_past,
            grad_v0=grad_v0,
            slope=math.pi / 2 * neurons.surrogate_slope / unit,
            height=neurons.surrogate_slope / 2,
            span=(neurons.max_event - 1) * unit,
        )
        currents = norm.Currents(x, scale, ctx.is_gated)
        grad_stream = _make_contiguous(grad_stream)
        grad_x, grad_branch = norm.backward(currents, grad_normed, grad_stream, normalize=neurons.normalize)
        grads = lane_grads.sum(2)
        grad_taps = None if taps is None else grads[2:].T
        # This call overwrote its rows of `events`, so their old values should get no gradient. Clearing those rows of
        # `grad_events` is not needed, because an earlier call that filled the same tensor reads only its own rows.
        return grad_events, grad_x, grad_branch, grad_taps, grad_past, grads[0], grads[1], grad_v0, None, None


def _launch_lanes(name: str, excess: Tensor, **arguments: Any) -> None:
    """Launch a kernel with one lane per neuron and batch row. All activations have the strides of `excess`."""
    num_neurons, length, batch_size = excess.shape
    num_lanes = num_neurons * batch_size
    launch(
        name,
        (count_blocks(num_lanes, BLOCK_SIZE),),
        **arguments,
        excess=excess,
        neuron_stride=excess.stride(0),
        step_stride=excess.stride(1),
        num_steps=length,
        batch_size=batch_size,
        num_lanes=num_lanes,
        block_size=BLOCK_SIZE,
        group_size=GROUP_SIZE,
        num_warps=NUM_WARPS,
    )


def _make_contiguous(x: Tensor | None) -> Tensor | None:
    return None if x is None else x.contiguous()


def _match_strides(x: Tensor, like: Tensor) -> Tensor:
    """Return `x` as a feature-major or a time-major tensor, whichever `like` is. Copy it only if necessary."""
    if like.is_contiguous():
        return x.contiguous()
    return x.transpose(0, 1).contiguous().transpose(0, 1)
