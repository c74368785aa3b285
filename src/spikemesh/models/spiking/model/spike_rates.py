"""Measure spike rates, which the trainer reports at every step so that a node can warn about silent neurons.

The rate of a *population* (a layer of neurons) is the fraction of its neurons that fire at a token.
"""

from __future__ import annotations

from functools import partial
from types import TracebackType

import torch
from torch import Tensor, nn

from spikemesh.models.spiking.layers import LIF
from spikemesh.models.spiking.model.module import SpikingLM


class SpikeMeter:
    """A context manager that records the spike rate of each population in the latest forward pass.

    Example:
        with SpikeMeter(model) as meter:
            model(tokens)
        print(meter.rates, meter.mean_rate)
    """

    def __init__(self, model: nn.Module) -> None:
        self._populations = {name: m for name, m in model.named_modules() if isinstance(m, LIF)}
        self._rates: dict[str, Tensor] = {}  # Tensors, because reading a value makes the CPU wait for a GPU.

    @property
    def rates(self) -> dict[str, float]:
        """The spike rate of each population, by name."""
        if not self._rates:
            return {}
        rates = torch.stack([*self._rates.values()])
        return dict(zip(self._rates, rates.cpu().tolist(), strict=True))

    @property
    def mean_rate(self) -> float:
        """The spike rate averaged over all neurons, or 0 before the first forward pass."""
        sizes = {name: population.num_neurons for name, population in self._populations.items()}
        return sum(rate * sizes[name] for name, rate in self.rates.items()) / sum(sizes.values())

    def __enter__(self) -> SpikeMeter:
        for name, population in self._populations.items():
            population.on_spike_rate = partial(self._record, name)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for population in self._populations.values():
            population.on_spike_rate = None

    def _record(self, name: str, rate: Tensor) -> None:
        self._rates[name] = rate


def measure_spike_rates(model: SpikingLM, tokens: Tensor) -> dict[str, float]:
    """Return the spike rate of each population on `tokens` [batch, length]."""
    with torch.no_grad(), SpikeMeter(model) as meter:
        model(tokens.to(model.device))
    return meter.rates
