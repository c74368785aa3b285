"""A layer of neurons. It keeps no recurrent state: `forward` takes the old state and returns the new state.

Shapes: L tokens (time), B batch, N neurons. Activations have the axes [L, B, N], and may be stored with either time or
neurons as the outermost axis (see `memory_format`).
"""

from __future__ import annotations

import math
from collections.abc import Callable

import torch
from torch import Tensor, nn

from spikemesh.kernels.spiking.lif import get_event_unit
from spikemesh.models.spiking.layers.functional import lif


class LIF(nn.Module):
    """A population of leaky integrate-and-fire neurons, each with a learnable decay and threshold.

    At each token, the potential becomes `beta * v + x`. If that reaches the threshold, the neuron sends an event and
    resets to 0. The decay is beta = sigmoid(leak_logit), so it stays in (0, 1) for any value of the parameter.
    `functional.lif_step` has the full equations.

    Args:
        beta: Initial fraction of the potential that is retained per token, in (0, 1).
        surrogate_slope: Larger values narrow the surrogate gradient.
        max_event: 1 for binary spikes, or up to 127 for graded ones.

    Attributes:
        unit: The value of the smallest event. Every event is an integer multiple of it.
        on_spike_rate: If not None, it receives the fraction of the neurons that fire per token, in each forward pass.

    Raises:
        ValueError: `beta` or `max_event` is out of range.
    """

    def __init__(self, num_neurons: int, *, beta: float, surrogate_slope: float, max_event: int = 1) -> None:
        super().__init__()
        self.num_neurons = num_neurons
        self.surrogate_slope = surrogate_slope
        self.max_event = max_event
        self.unit = get_event_unit(max_event)
        self.leak_logit = nn.Parameter(torch.full((num_neurons,), _logit(beta)))
        self.threshold = nn.Parameter(torch.ones(num_neurons))
        self.on_spike_rate: Callable[[Tensor], None] | None = None

    def extra_repr(self) -> str:
        return f"num_neurons={self.num_neurons}, max_event={self.max_event}"

    def initial_state(self, batch_size: int) -> Tensor:
        """Return resting potentials: zeros [B, N]."""
        return self.threshold.new_zeros(batch_size, self.num_neurons)

    def forward(self, x: Tensor, v: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """Run the neurons over a sequence.

        Args:
            x: Input currents [L, B, N].
            v: Initial potentials [B, N], or None for zeros.

        Returns:
            The events [L, B, N] and the final potentials [B, N].
        """
        beta = torch.sigmoid(self.leak_logit)
        events, v = lif(x, v, beta, self.threshold, self.surrogate_slope, max_event=self.max_event)
        if self.on_spike_rate is not None:
            self.on_spike_rate(events.detach().sign().mean(dtype=torch.float32))
        return events, v


def _logit(beta: float) -> float:
    if not 0 < beta < 1:
        raise ValueError(f"beta, the fraction of the potential retained per step, must be in (0, 1), got {beta}")
    return math.log(beta / (1 - beta))
