"""Layers of neurons. They keep no recurrent state: `forward` takes the old state and returns the new state.

Shapes: L tokens (time), B batch, N neurons. Activations have the axes [L, B, N], and may be stored with either time or
neurons as the outermost axis (see `memory_format`).
"""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn

from spikemesh.kernels import MAX_BURST
from spikemesh.lm.layers.functional import leaky_integral, lif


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

    def forward(self, x: Tensor, v: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """Run the neurons over a sequence.

        Args:
            x: Input currents [L, B, N].
            v: Initial potentials [B, N], or None for zeros.

        Returns:
            The spikes [L, B, N] and the final potentials [B, N].
        """
        beta = torch.sigmoid(self.leak_logit)
        return lif(x, v, beta, self.threshold, self.surrogate_slope, bursts=self.bursts)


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
