"""Five ways to begin: weights as they are drawn, and what spikes in time make of them.

Shapes: L token, B sequence, N post-synaptic neuron, I pre-synaptic one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from spikemesh.models import ModelConfig, SpikingLM, initialize
from spikemesh.models.graph import Population, Projection
from spikemesh.snn import LIF, MaskedLinear, Spikes, StdpWindow, stdp_drift
from spikemesh.snn.packed import PackedSpikes
from spikemesh.train import calibrate

DRAWN = "drawn"
"""Weights and thresholds as most libraries start them: nothing is fitted to any text."""
CALIBRATED = "calibrated"
"""The same weights; thresholds such that each neuron fires at its rate."""
STATIONARY = "stationary"
"""What runs start with: STDP would also change no neuron's weights, on the whole."""
TRAINED = "stdp"
"""Calibrated, then pair-STDP on unlabelled text, and calibrated again."""
SHUFFLED = "shuffled"
"""The same, but it sees the post-synaptic spikes in another order: the control."""
KINDS = (DRAWN, CALIBRATED, STATIONARY, TRAINED, SHUFFLED)

NO_STDP = StdpWindow(potentiation=0.0)
PLASTIC_STEPS, PLASTIC_WINDOWS = 40, 4
PLASTIC_RATE = 0.1
"""How far a layer's weights move at each step, relative to their size."""


def start(kind: str, config: ModelConfig, windows: Callable[[int], npt.NDArray[np.int64]], seed: int) -> SpikingLM:
    """A model that begins so. `windows` gives text, [B, L] for each number; it is fitted to the first."""
    model = initialize(config, windows(0), seed=seed, window=None if kind == STATIONARY else NO_STDP)
    if kind == DRAWN:
        with torch.no_grad():
            for neurons in populations(model).values():
                neurons.threshold.fill_(1.0)
    if kind in (TRAINED, SHUFFLED):
        for step in range(PLASTIC_STEPS):
            _plastic_step(model, torch.from_numpy(windows(step)[:PLASTIC_WINDOWS]), shuffle=kind == SHUFFLED)
        rates = {name: population.target_rate for name, population in config.graph.populations.items()}
        calibrate(model, rates, torch.from_numpy(windows(0)))
    return model


def populations(model: SpikingLM) -> Mapping[str, LIF]:
    return {name: module for name, module in model.named_modules() if isinstance(module, LIF)}


def spike_trains(model: SpikingLM, tokens: Tensor) -> dict[str, Tensor]:
    """What every population fires on `tokens` [B, L]: [L, B, N]."""
    seen: dict[str, Tensor] = {}
    with torch.no_grad(), ExitStack() as stack:
        for name, neurons in populations(model).items():
            stack.enter_context(_noted(neurons, seen, name, lambda _, outputs: _floats(outputs[0])))
        model(tokens)
    return seen


def _floats(spikes: Spikes) -> Tensor:
    return spikes.unpack() if isinstance(spikes, PackedSpikes) else spikes


def _plastic_step(model: SpikingLM, tokens: Tensor, *, shuffle: bool) -> None:
    """Each synapse takes its expected drift on the text. Each neuron keeps the mean and the spread of its weights, as
    its thresholds are fitted to them (synaptic scaling)."""
    arriving: dict[str, Tensor] = {}
    layers = {name: layer for name, layer in model.layers() if isinstance(layer, MaskedLinear)}
    with ExitStack() as stack:
        for name, layer in layers.items():
            stack.enter_context(_noted(layer, arriving, name, lambda inputs, _: torch.cat(inputs, -1)))
        fired = spike_trains(model, tokens)
    order = torch.randperm(tokens.shape[1], generator=torch.Generator().manual_seed(0))
    with torch.no_grad():
        for projection, neurons in _driven(model):
            layer, post = layers[projection.name], fired[neurons.name]
            drift = stdp_drift(arriving[projection.name], post[order] if shuffle else post, StdpWindow()) * layer.mask
            size = drift.square().sum().sqrt() / layer.num_synapses**0.5
            spread = layer.weight.square().sum().sqrt() / layer.num_synapses**0.5
            moved = layer.weight + PLASTIC_RATE * spread / size * drift
            layer.weight.copy_(_scaled(moved, like=layer.weight, mask=layer.mask))


def _driven(model: SpikingLM) -> Iterator[tuple[Projection, Population]]:
    """Every projection with the neurons that fire next by its current. The readout has none, and between synapses and
    neurons that hear fast weights there is no pair of spikes."""
    parts = model.graph.parts
    for place, part in enumerate(parts):
        if isinstance(part, Projection):
            behind = (p for p in parts[place:] if isinstance(p, Population) and p.current == part.target)
            yield from ((part, neurons) for neurons in [*behind][:1] if not neurons.fast_weights)


def _scaled(weights: Tensor, *, like: Tensor, mask: Tensor) -> Tensor:
    """`weights` [N, I] with each row's mean and spread as in `like`, over its synapses."""
    count = mask.sum(1, keepdim=True)

    def moments(values: Tensor) -> tuple[Tensor, Tensor]:
        mean = (values * mask).sum(1, keepdim=True) / count
        return mean, (((values - mean) * mask).square().sum(1, keepdim=True) / count).sqrt()

    (mean, spread), (old_mean, old_spread) = moments(weights), moments(like)
    return ((weights - mean) / spread * old_spread + old_mean) * mask


@contextmanager
def _noted(
    module: nn.Module,
    seen: dict[str, Tensor],
    name: str,
    what: Callable[[tuple[Tensor, ...], tuple[Tensor, ...]], Tensor],
) -> Iterator[None]:
    def note(_: nn.Module, inputs: tuple[Tensor, ...], outputs: tuple[Tensor, ...]) -> None:
        seen[name] = what(inputs, outputs)

    handle = module.register_forward_hook(note)
    try:
        yield
    finally:
        handle.remove()
