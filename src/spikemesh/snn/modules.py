"""Layers of a spiking network. They keep no recurrent state: `forward` takes the old state and returns the new state.

A *population* is a layer of neurons. The linear layers between populations are sparse: a fixed boolean *mask* selects
the weights that exist, and each selected weight is a *synapse*. Spikes are either float tensors or *packed* into bits.
The compiled (C++) kernels process packed spikes faster.

Shapes: L tokens (time), B batch, N neurons, I inputs, S synapses. Activations have the axes [L, B, N], and may be
stored with either time or neurons as the outermost axis (see `memory_format`).
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from spikemesh.kernels import MAX_BURST, SparsityPattern
from spikemesh.snn.compiled import PackedLif, SparseProduct, has_kernels, pack_spikes
from spikemesh.snn.connectivity import compute_delay_bounds
from spikemesh.snn.functional import leaky_integral, lif
from spikemesh.snn.memory_format import SplitNeurons, concat_neurons
from spikemesh.snn.packed import PackedSpikes, concat_bits

Spikes = Tensor | PackedSpikes
"""The output of one population [L, B, N], as spike counts or packed into bits."""


class LIF(nn.Module):
    """A population of leaky integrate-and-fire neurons, each with a learnable decay and threshold.

    `functional.lif_step` has the equations. The decay is beta = sigmoid(leak_logit), so it stays in (0, 1) for any
    value of the parameter. Do not rename `leak_logit`, because checkpoints use that name as a key.

    Args:
        beta: Initial fraction of the potential that is retained per token, in (0, 1).
        surrogate_slope: Larger values narrow the surrogate gradient.
        bursts: Emit up to 3 spikes per token instead of 1.
    """

    def __init__(self, num_neurons: int, *, beta: float, surrogate_slope: float, bursts: bool = False) -> None:
        super().__init__()
        self.num_neurons = num_neurons
        self.surrogate_slope = surrogate_slope
        self.bursts = bursts
        self.leak_logit = nn.Parameter(torch.full((num_neurons,), _logit(beta)))
        self.threshold = nn.Parameter(torch.ones(num_neurons))

    @property
    def max_spikes(self) -> int:
        """The most spikes that a neuron can emit per token."""
        return MAX_BURST if self.bursts else 1

    def initial_state(self, batch_size: int) -> Tensor:
        """Return resting potentials: zeros [B, N]."""
        return self.threshold.new_zeros(batch_size, self.num_neurons)

    def forward(self, x: Tensor, v: Tensor | None = None, *, packed: bool = False) -> tuple[Spikes, Tensor]:
        """Run the neurons over a sequence.

        Args:
            x: Input currents [L, B, N].
            v: Initial potentials [B, N], or None for zeros.
            packed: Return the spikes as `PackedSpikes`. This needs the compiled kernels.

        Returns:
            The spikes [L, B, N] and the final potentials [B, N].
        """
        params = (torch.sigmoid(self.leak_logit), self.threshold, self.surrogate_slope)
        if not packed:
            return lif(x, v, *params, bursts=self.bursts)
        v = self.initial_state(x.shape[1]) if v is None else v
        carrier, bits, v = PackedLif.apply(x, v, *params, self.bursts)  # type: ignore[no-untyped-call]
        return PackedSpikes(bits, carrier, 2 if self.bursts else 1), v


def _logit(beta: float) -> float:
    if not 0 < beta < 1:
        raise ValueError(f"beta, the fraction of the potential retained per step, must be in (0, 1), got {beta}")
    return math.log(beta / (1 - beta))


class LeakyReadout(nn.Module):
    """Non-spiking output neurons with a bias. See `functional.leaky_integral`.

    With `beta=0` the neurons keep no state between tokens, and the layer has no `leak_logit` parameter.
    """

    def __init__(self, num_neurons: int, *, beta: float) -> None:
        super().__init__()
        self.num_neurons = num_neurons
        self.leak_logit = nn.Parameter(torch.full((num_neurons,), _logit(beta))) if beta else None
        self.bias = nn.Parameter(torch.zeros(num_neurons))

    def initial_state(self, batch_size: int) -> Tensor:
        """Return resting potentials: zeros [B, N]."""
        return self.bias.new_zeros(batch_size, self.num_neurons)

    def forward(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Integrate the currents `x` [L, B, N], starting from the potentials `y` [B, N].

        Returns:
            The potentials plus the bias [L, B, N], and the final potentials without the bias [B, N].
        """
        potentials = x.to(y.dtype) if self.leak_logit is None else leaky_integral(x, y, torch.sigmoid(self.leak_logit))
        return potentials + self.bias, potentials[-1]


class MaskedLinear(nn.Module):
    """A linear layer with a fixed sparsity mask [N, I]: y = (weight * mask) x.

    A weight is *masked* where the mask is False. Masked weights start at zero and get a zero gradient, so Adam and
    weight decay leave them at exactly zero.
    """

    mask: Tensor

    def __init__(self, mask: npt.NDArray[np.bool_]) -> None:
        super().__init__()
        self.register_buffer("mask", torch.from_numpy(np.array(mask, np.bool_)))
        self.weight = nn.Parameter(torch.zeros(self.mask.shape))

    def forward(self, *populations: Tensor) -> Tensor:
        """Concatenate the spikes of `populations` to [L, B, I] and project them to currents [L, B, N]."""
        return F.linear(concat_neurons(populations), self.weight * self.mask)

    def to_matrix(self, values: Tensor) -> Tensor:
        """Convert a tensor shaped like `weight` to a matrix [N, I] with zeros at masked positions."""
        return values * self.mask

    def to_synapses(self, values: Tensor) -> Tensor:
        """Extract the unmasked entries [S], in row-major order, from a tensor shaped like `weight`."""
        return values[self.mask]

    def from_synapses(self, synapses: Tensor) -> Tensor:
        """Invert `to_synapses`, filling masked positions with zeros."""
        return synapses.new_zeros(self.shape).masked_scatter_(self.mask, synapses)

    def to_sparse(self) -> SparseLinear:
        """Return an equivalent `SparseLinear`."""
        layer = SparseLinear(self.mask.numpy())
        with torch.no_grad():
            layer.weight.copy_(self.to_synapses(self.weight))
        return layer

    @property
    def shape(self) -> tuple[int, int]:
        return self.mask.shape[0], self.mask.shape[1]

    @property
    def num_synapses(self) -> int:
        return int(self.mask.sum())


class SparseLinear(nn.Module):
    """A `MaskedLinear` in compressed sparse row format: `weight` [S] holds only the synapses, in row-major order.

    Gradients and optimizer state also have only S entries. In float32 on a CPU, the layer uses the compiled kernels,
    which spend no time on weights that do not exist. In all other cases, it builds the dense matrix for each call. When
    you compile a model with `torch.compile`, exclude this layer with `torch.compiler.disable(layer)`.
    """

    starts: Tensor
    """Row offsets [N + 1]: output neuron n has the synapses `starts[n]:starts[n + 1]`."""
    columns: Tensor
    """The input index of each synapse [S]."""

    def __init__(self, mask: npt.NDArray[np.bool_]) -> None:
        super().__init__()
        self.shape: tuple[int, int] = (mask.shape[0], mask.shape[1])
        pattern = SparsityPattern.from_mask(np.asarray(mask, np.bool_))
        self.register_buffer("starts", torch.from_numpy(pattern.starts))
        self.register_buffer("columns", torch.from_numpy(pattern.columns))
        self.weight = nn.Parameter(torch.zeros(pattern.num_synapses))
        self._pattern: tuple[Any, SparsityPattern] = (self._get_buffer_versions(), pattern)

    def forward(self, *populations: Spikes) -> Tensor:
        """Project the concatenated spikes [L, B, I] to currents [L, B, N]. The spikes may be packed."""
        packed = [spikes for spikes in populations if isinstance(spikes, PackedSpikes)]
        unpacked = [spikes for spikes in populations if isinstance(spikes, Tensor)]
        if packed and unpacked:
            raise ValueError("cannot mix packed and unpacked spikes in one call")
        if packed:
            return self._multiply(concat_bits(packed), [spikes.carrier for spikes in packed])
        if sum(spikes.shape[-1] for spikes in unpacked) != self.shape[1]:
            sizes = " and ".join(str([*spikes.shape]) for spikes in unpacked)
            raise ValueError(f"expected spikes [token, batch, neuron] of {self.shape[1]} neurons, got {sizes}")
        if has_kernels(self.weight, *unpacked) and all(spikes.ndim == 3 for spikes in unpacked):
            return self._multiply(pack_spikes(self.pattern, unpacked), unpacked)
        return F.linear(concat_neurons(unpacked), self.to_matrix(self.weight))

    def _multiply(self, bits: Tensor | None, parts: list[Tensor]) -> Tensor:
        y: Tensor = SparseProduct.apply(self.pattern, self.weight, bits, *parts)  # type: ignore[no-untyped-call]
        return y

    @property
    def pattern(self) -> SparsityPattern:
        """The positions of the synapses. Rebuilt when `starts` or `columns` has changed, as after `load_state_dict`."""
        versions, pattern = self._pattern
        if versions != self._get_buffer_versions():
            starts, columns = self.starts.cpu().numpy().copy(), self.columns.cpu().numpy().copy()
            pattern = SparsityPattern(starts, columns, self.shape[1])
            self._pattern = (self._get_buffer_versions(), pattern)
        return pattern

    def _get_buffer_versions(self) -> tuple[int, ...]:
        """Return a key that changes whenever a buffer is replaced or modified."""
        return tuple(n for part in (self.starts, self.columns) for n in (part.data_ptr(), part._version))

    def to_matrix(self, values: Tensor) -> Tensor:
        """Convert a tensor shaped like `weight` to a matrix [N, I] with zeros at masked positions."""
        pattern = self.pattern
        indices = torch.from_numpy(pattern.rows() * self.shape[1] + pattern.columns).to(values.device)
        return values.new_zeros(self.shape[0] * self.shape[1]).scatter(0, indices, values).view(self.shape)

    def to_synapses(self, values: Tensor) -> Tensor:
        """Return `values` unchanged, because `weight` already holds only the synapses."""
        return values

    def from_synapses(self, synapses: Tensor) -> Tensor:
        """Invert `to_synapses`, returning a copy."""
        return synapses.clone()

    def to_dense(self) -> MaskedLinear:
        """Return an equivalent `MaskedLinear`."""
        layer = MaskedLinear(self.pattern.mask())
        with torch.no_grad():
            layer.weight.copy_(self.to_matrix(self.weight))
        return layer

    @property
    def mask(self) -> Tensor:
        """The boolean mask [N, I], built on each access."""
        return torch.from_numpy(self.pattern.mask())

    @property
    def num_synapses(self) -> int:
        return self.weight.numel()


AnyLinear = MaskedLinear | SparseLinear
"""Either kind of linear layer. Both have `to_matrix`, `to_synapses` and `from_synapses` to convert their weights."""


class FusedProjections:
    """Runs several linear layers that share an input as one sparse product, so that the input is read only once."""

    def __init__(self) -> None:
        self._stacked: tuple[list[SparsityPattern], SparsityPattern] | None = None

    def project(self, layers: Sequence[AnyLinear], populations: Sequence[Spikes]) -> Sequence[Tensor]:
        """Return each layer's output for the concatenated spikes of `populations`.

        The layers are fused only if all of them are `SparseLinear` and all spikes are packed. Otherwise each layer runs
        separately.
        """
        packed = [spikes for spikes in populations if isinstance(spikes, PackedSpikes)]
        sparse = [layer for layer in layers if isinstance(layer, SparseLinear)]
        if len(layers) == 1:
            return [layers[0](*populations)]
        if len(packed) < len(populations) or len(sparse) < len(layers):
            spikes = concat_neurons([spikes for spikes in populations if isinstance(spikes, Tensor)])
            return [layer(spikes) for layer in layers]
        values = torch.cat([layer.weight for layer in sparse])
        carriers = [spikes.carrier for spikes in packed]
        y: Tensor = SparseProduct.apply(self._get_stacked_pattern(sparse), values, concat_bits(packed), *carriers)  # type: ignore[no-untyped-call]
        parts: tuple[Tensor, ...] = SplitNeurons.apply(y, *(layer.shape[0] for layer in sparse))  # type: ignore[no-untyped-call]
        return parts

    def _get_stacked_pattern(self, layers: Sequence[SparseLinear]) -> SparsityPattern:
        """Return the layers' sparsity patterns stacked by rows. The result is cached until a pattern changes."""
        patterns = [layer.pattern for layer in layers]
        if self._stacked is None or any(a is not b for a, b in zip(patterns, self._stacked[0], strict=True)):
            self._stacked = patterns, SparsityPattern.stack(patterns)
        return self._stacked[1]


class AxonDelay(nn.Module):
    """Delays each neuron's spikes by a fixed number of tokens.

    The neurons form `num_delays` equal groups with delays of 0 to `num_delays - 1` tokens. The next layer thus receives
    spikes from several recent tokens at once. The cost is a buffer of `num_delays - 1` values per neuron.
    """

    def __init__(self, num_neurons: int, *, num_delays: int) -> None:
        super().__init__()
        self.num_neurons = num_neurons
        self.num_delays = num_delays
        self.bounds = compute_delay_bounds(num_neurons, num_delays)

    def initial_state(self, like: Tensor, batch_size: int) -> Tensor:
        """Return an empty delay buffer: zeros [num_delays - 1, B, N]."""
        return like.new_zeros(self.num_delays - 1, batch_size, self.num_neurons)

    def forward(self, spikes: Spikes, buffer: Tensor) -> tuple[Spikes, Tensor]:
        """Return the delayed `spikes` [L, B, N] and the `buffer` for the next call.

        `buffer` holds the undelayed spikes of the `num_delays - 1` tokens that came before `spikes`.
        """
        if self.num_delays == 1:
            return spikes, buffer
        if isinstance(spikes, PackedSpikes):
            if not (buffer.requires_grad or buffer.any()):
                last = spikes.unpack_last(min(spikes.shape[0], self.num_delays - 1))
                return spikes.delay(self.bounds), torch.cat([buffer[len(last) :], last])
            spikes = spikes.unpack()
        delayed, buffer = _Delay.apply(spikes, buffer, self.bounds)  # type: ignore[no-untyped-call]
        return delayed, buffer


class _Delay(torch.autograd.Function):
    """Shifts each group of neurons in time by its delay.

    The backward pass is written by hand, because autograd would allocate a full-size gradient for every group's slice.
    """

    @staticmethod
    def forward(ctx: Any, spikes: Tensor, buffer: Tensor, bounds: list[int]) -> tuple[Tensor, Tensor]:
        delayed = torch.empty_like(spikes)
        for k, group in _iter_delay_groups(bounds):
            shift = min(k, len(spikes))
            delayed[shift:, :, group] = spikes[: len(spikes) - shift, :, group]
            delayed[:shift, :, group] = buffer[len(buffer) - k : len(buffer) - k + shift, :, group]
        ctx.bounds = bounds
        return delayed, torch.cat([buffer, spikes[-len(buffer) :]])[-len(buffer) :]

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad_delayed: Tensor, grad_last: Tensor) -> tuple[Tensor, Tensor, None]:
        length, buffer_len = len(grad_delayed), len(grad_last)
        grad, grad_buffer = torch.empty_like(grad_delayed), torch.zeros_like(grad_last)
        for k, group in _iter_delay_groups(ctx.bounds):
            shift = min(k, length)
            grad[: length - shift, :, group] = grad_delayed[shift:, :, group]
            grad[length - shift :, :, group] = 0
            grad_buffer[buffer_len - k : buffer_len - k + shift, :, group] = grad_delayed[:shift, :, group]
        num_buffered = min(length, buffer_len)
        grad[length - num_buffered :] += grad_last[buffer_len - num_buffered :]
        grad_buffer[length:] += grad_last[: buffer_len - num_buffered]
        return grad, grad_buffer, None


def _iter_delay_groups(bounds: list[int]) -> Iterator[tuple[int, slice]]:
    """Yield (delay in tokens, slice of the neurons with that delay) for each group."""
    return enumerate(slice(start, stop) for start, stop in pairwise(bounds))
