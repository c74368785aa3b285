"""Measure spike rates, which the trainer reports at every step so that a node can warn about silent neurons.

The rate of a population is the fraction of its neurons that fire at a token.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import cast

import torch
from torch import Tensor, nn

from spikemesh.models.spiking.layers import LIF
from spikemesh.models.spiking.model.module import SpikingLM


@contextmanager
def record_on_device(model: nn.Module) -> Iterator[dict[str, Tensor]]:
    """Like `record_spike_rates`, but with tensors, because reading a value makes the CPU wait for a GPU."""
    populations = {name: layer for name, layer in model.named_modules() if isinstance(layer, LIF)}
    rates: dict[str, Tensor] = {}
    for name, population in populations.items():
        population.on_spike_rate = partial(rates.__setitem__, name)
    try:
        yield rates
    finally:
        for population in populations.values():
            population.on_spike_rate = None


def average_rates(model: nn.Module, rates: Mapping[str, Tensor]) -> Tensor:
    """Return the fraction of all neurons that fire, given the rates of their populations."""
    sizes = [cast("LIF", model.get_submodule(name)).num_neurons for name in rates]
    return torch.stack(torch._foreach_mul([*rates.values()], sizes)).sum() / sum(sizes)


@contextmanager
def record_spike_rates(model: nn.Module) -> Iterator[dict[str, float]]:
    """Yield a dictionary. After the block, it has the rate of each population in the latest forward pass, by name."""
    rates: dict[str, float] = {}
    with record_on_device(model) as on_device:
        yield rates
    if on_device:
        values = torch.stack([*on_device.values()]).cpu()
        rates.update(zip(on_device, values.tolist(), strict=True))


def measure_spike_rates(model: SpikingLM, tokens: Tensor) -> dict[str, float]:
    """Return the spike rate of each population on `tokens` [batch, length]."""
    with torch.no_grad(), record_spike_rates(model) as rates:
        model(tokens.to(model.device))
    return rates
