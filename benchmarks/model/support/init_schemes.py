"""Five initialization schemes, from random weights to pretraining with STDP.

STDP is spike-timing-dependent plasticity. Shapes: L tokens, B batch, N postsynaptic neurons, I presynaptic neurons.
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

RANDOM = "random"
"""Random weights and thresholds of 1, as in most libraries. Nothing is fitted to data."""
CALIBRATED = "calibrated"
"""The same random weights, with thresholds fitted so that each neuron fires at its target rate."""
STATIONARY = "stationary"
"""The default in spikemesh: calibrated, and such that STDP would leave each neuron's mean weight unchanged."""
STDP = "stdp"
"""Calibrated, then trained with pair-based STDP on unlabeled text, and calibrated again."""
SHUFFLED = "shuffled"
"""The control for `STDP`: the postsynaptic spikes are shuffled in time."""
SCHEMES = (RANDOM, CALIBRATED, STATIONARY, STDP, SHUFFLED)

NO_STDP = StdpWindow(potentiation=0.0)
STDP_STEPS, STDP_BATCH_SIZE = 40, 4
STDP_STEP_SIZE = 0.1
"""The size of one STDP step, relative to the root mean square of the layer's weights."""


def initialize_with_scheme(
    scheme: str, config: ModelConfig, sample_sequences: Callable[[int], npt.NDArray[np.int64]], seed: int
) -> SpikingLM:
    """Initialize a model. `sample_sequences(i)` returns batch i of tokens [B, L], and calibration uses batch 0."""
    model = initialize(config, sample_sequences(0), seed=seed, window=None if scheme == STATIONARY else NO_STDP)
    if scheme == RANDOM:
        with torch.no_grad():
            for neurons in get_populations(model).values():
                neurons.threshold.fill_(1.0)
    if scheme in (STDP, SHUFFLED):
        for step in range(STDP_STEPS):
            _apply_stdp(model, torch.from_numpy(sample_sequences(step)[:STDP_BATCH_SIZE]), shuffle=scheme == SHUFFLED)
        rates = {name: population.target_rate for name, population in config.graph.populations.items()}
        calibrate(model, rates, torch.from_numpy(sample_sequences(0)))
    return model


def get_populations(model: SpikingLM) -> Mapping[str, LIF]:
    return {name: module for name, module in model.named_modules() if isinstance(module, LIF)}


def record_spikes(model: SpikingLM, tokens: Tensor) -> dict[str, Tensor]:
    """Return the spikes [L, B, N] of every population on `tokens` [B, L]."""
    captured: dict[str, Tensor] = {}
    with torch.no_grad(), ExitStack() as stack:
        for name, neurons in get_populations(model).items():
            stack.enter_context(_capture(neurons, captured, name, lambda _, outputs: _unpack(outputs[0])))
        model(tokens)
    return captured


def _unpack(spikes: Spikes) -> Tensor:
    return spikes.unpack() if isinstance(spikes, PackedSpikes) else spikes


def _apply_stdp(model: SpikingLM, tokens: Tensor, *, shuffle: bool) -> None:
    """Move each synapse by its expected STDP drift on the tokens.

    Each neuron keeps the mean and standard deviation of its weights (synaptic scaling), because its threshold was
    fitted to them.
    """
    pre_spikes: dict[str, Tensor] = {}
    layers = {name: layer for name, layer in model.layers() if isinstance(layer, MaskedLinear)}
    with ExitStack() as stack:
        for name, layer in layers.items():
            stack.enter_context(_capture(layer, pre_spikes, name, lambda inputs, _: torch.cat(inputs, -1)))
        spikes = record_spikes(model, tokens)
    order = torch.randperm(tokens.shape[1], generator=torch.Generator().manual_seed(0))
    with torch.no_grad():
        for projection, neurons in _iter_plastic_pairs(model):
            layer, post = layers[projection.name], spikes[neurons.name]
            drift = stdp_drift(pre_spikes[projection.name], post[order] if shuffle else post, StdpWindow()) * layer.mask
            drift_rms = drift.square().sum().sqrt() / layer.num_synapses**0.5
            weight_rms = layer.weight.square().sum().sqrt() / layer.num_synapses**0.5
            updated = layer.weight + STDP_STEP_SIZE * weight_rms / drift_rms * drift
            layer.weight.copy_(_match_moments(updated, like=layer.weight, mask=layer.mask))


def _iter_plastic_pairs(model: SpikingLM) -> Iterator[tuple[Projection, Population]]:
    """Yield each projection together with the next population that its current drives.

    The readout drives no population. Populations behind fast weights are skipped, because their spikes do not pair with
    the projection's input spikes.
    """
    parts = model.graph.parts
    for index, part in enumerate(parts):
        if isinstance(part, Projection):
            downstream = (p for p in parts[index:] if isinstance(p, Population) and p.current == part.target)
            yield from ((part, neurons) for neurons in [*downstream][:1] if not neurons.fast_weights)


def _match_moments(weights: Tensor, *, like: Tensor, mask: Tensor) -> Tensor:
    """Rescale each row of `weights` [N, I] to the mean and standard deviation of `like`, over the unmasked entries."""
    count = mask.sum(1, keepdim=True)

    def moments(values: Tensor) -> tuple[Tensor, Tensor]:
        mean = (values * mask).sum(1, keepdim=True) / count
        return mean, (((values - mean) * mask).square().sum(1, keepdim=True) / count).sqrt()

    (mean, std), (old_mean, old_std) = moments(weights), moments(like)
    return ((weights - mean) / std * old_std + old_mean) * mask


@contextmanager
def _capture(
    module: nn.Module,
    captured: dict[str, Tensor],
    name: str,
    extract: Callable[[tuple[Tensor, ...], tuple[Tensor, ...]], Tensor],
) -> Iterator[None]:
    """Store `extract(inputs, outputs)` in `captured[name]` on every forward pass of `module`."""

    def hook(_: nn.Module, inputs: tuple[Tensor, ...], outputs: tuple[Tensor, ...]) -> None:
        captured[name] = extract(inputs, outputs)

    handle = module.register_forward_hook(hook)
    try:
        yield
    finally:
        handle.remove()
