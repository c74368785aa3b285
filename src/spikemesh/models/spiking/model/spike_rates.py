"""Measure spike rates, which the trainer reports at every step so that a node can warn about silent neurons.

The rate of a population is the fraction of its neurons that fire at a token.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor, nn

from spikemesh.models.spiking.layers import LIF
from spikemesh.models.spiking.model.module import SpikingLM


@contextmanager
def record_spike_rates(model: nn.Module) -> Iterator[dict[str, float]]:
    """Yield a dictionary. After the block, it has the rate of each population in the latest forward pass, by name."""
    populations = {name: layer for name, layer in model.named_modules() if isinstance(layer, LIF)}
    on_device: dict[str, Tensor] = {}  # Tensors, because reading a value makes the CPU wait for a GPU.
    rates: dict[str, float] = {}
    for name, population in populations.items():
        population.on_spike_rate = partial(on_device.__setitem__, name)
    try:
        yield rates
    finally:
        for population in populations.values():
            population.on_spike_rate = None
    if on_device:
        values = torch.stack([*on_device.values()]).cpu()
        rates.update(zip(on_device, values.tolist(), strict=True))


def measure_spike_rates(model: SpikingLM, tokens: Tensor) -> dict[str, float]:
    """Return the spike rate of each population on `tokens` [batch, length]."""
    with torch.no_grad(), record_spike_rates(model) as rates:
        model(tokens.to(model.device))
    return rates
