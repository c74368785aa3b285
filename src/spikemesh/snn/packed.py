"""Spikes packed into bits, which the compiled (C++) kernels pass between layers in place of much larger floats.

Shapes: L tokens (time), B batch, N neurons.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from spikemesh.kernels import delay_spikes, join_spikes, num_bit_bytes, unpack_spikes
from spikemesh.kernels.spiking.spikes import count_spikes
from spikemesh.snn.memory_format import empty_feature_major, to_feature_major


@dataclass(frozen=True, eq=False)
class PackedSpikes:
    """The spikes [L, B, N] of one layer of neurons, packed into bits.

    Autograd tracks only float tensors, so the bits come with a `carrier`: a placeholder of shape [L, B, N] that
    receives the gradient of the spikes. The carrier is a single NaN expanded to that shape, so never read its values.
    """

    bits: Tensor
    """The spikes as a flat uint8 tensor, in the layout that `kernels.spiking.spikes` describes.

    That layout flattens time and batch into one axis, on which `spikes[step, b]` has the index `step * B + b`.
    """
    carrier: Tensor
    num_planes: int = 1
    """Bits per spike count: 2 for bursting neurons, which emit up to 3 spikes at once, and 1 for other neurons."""

    @property
    def shape(self) -> tuple[int, int, int]:
        length, batch, neurons = self.carrier.shape
        return length, batch, neurons

    @property
    def rate(self) -> float:
        """The mean number of spikes per neuron per token."""
        return count_spikes(self.bits.numpy(), self.num_planes) / max(1, self.carrier.numel())

    def unpack_last(self, num_steps: int) -> Tensor:
        """Return the spike counts of the last steps as floats [num_steps, B, N], stored with neurons outermost."""
        spikes: Tensor = _UnpackLast.apply(self.carrier, self.bits, num_steps)  # type: ignore[no-untyped-call]
        return spikes

    def unpack(self) -> Tensor:
        """Return all spike counts as floats [L, B, N], stored with neurons outermost."""
        return self.unpack_last(self.shape[0])

    def delay(self, bounds: Sequence[int]) -> PackedSpikes:
        """Delay the neurons `bounds[k]:bounds[k + 1]` by k tokens, padding the start with zeros."""
        carrier, bits = _DelayBits.apply(self.carrier, self.bits, bounds)  # type: ignore[no-untyped-call]
        return replace(self, bits=bits, carrier=carrier)


def empty_bits(shape: tuple[int, int, int], num_planes: int) -> Tensor:
    """Allocate an uninitialized buffer for packed spikes [L, B, N] with `num_planes` bits per spike count."""
    length, batch, neurons = shape
    return torch.empty(num_bit_bytes(neurons, length * batch, num_planes), dtype=torch.uint8)


def make_carrier(shape: tuple[int, int, int]) -> Tensor:
    """Create the gradient placeholder of `PackedSpikes`."""
    return torch.full((), float("nan")).expand(shape)


def concat_bits(populations: Sequence[PackedSpikes]) -> Tensor:
    """Concatenate the packed spikes of several layers along the neuron axis, and return the bits."""
    joined = join_spikes(
        [spikes.bits.numpy() for spikes in populations],
        [spikes.shape[2] for spikes in populations],
        [spikes.num_planes for spikes in populations],
    )
    return torch.from_numpy(joined)


class _UnpackLast(torch.autograd.Function):
    """Implements `PackedSpikes.unpack_last`. Earlier steps get a zero gradient."""

    @staticmethod
    def forward(ctx: Any, carrier: Tensor, bits: Tensor, num_steps: int) -> Tensor:
        length, batch, neurons = ctx.shape = carrier.shape
        spikes = empty_feature_major((num_steps, batch, neurons), carrier)
        out = spikes.permute(2, 0, 1).numpy()
        unpack_spikes(bits.numpy(), neurons, length * batch, (length - num_steps) * batch, out)
        return spikes

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None, None]:
        grad_all = to_feature_major(grad.new_zeros(ctx.shape))
        grad_all[len(grad_all) - len(grad) :] = grad
        return grad_all, None, None


class _DelayBits(torch.autograd.Function):
    """Implements `PackedSpikes.delay`. The backward pass shifts the gradient in the opposite direction."""

    @staticmethod
    def forward(ctx: Any, carrier: Tensor, bits: Tensor, bounds: Sequence[int]) -> tuple[Tensor, Tensor]:
        length, batch, _ = carrier.shape
        ctx.bounds, delayed_bits = bounds, torch.empty_like(bits)
        delays = np.repeat(np.arange(len(bounds) - 1) * batch, np.diff(bounds))
        delay_spikes(bits.numpy(), delays, length * batch, delayed_bits.numpy())
        ctx.mark_non_differentiable(delayed_bits)
        return make_carrier((length, batch, len(delays))), delayed_bits

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad: Tensor, _grad_bits: None) -> tuple[Tensor, None, None]:
        grad_carrier = torch.empty_like(grad)
        for k, (start, stop) in enumerate(pairwise(ctx.bounds)):
            shift = min(k, len(grad))
            grad_carrier[: len(grad) - shift, :, start:stop] = grad[shift:, :, start:stop]
            grad_carrier[len(grad) - shift :, :, start:stop] = 0
        return grad_carrier, None, None
