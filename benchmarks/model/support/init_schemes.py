"""Five initialization schemes, from random weights to pretraining with STDP.

STDP is spike-timing-dependent plasticity. Shapes: L tokens, B batch, N neurons.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from functools import partial

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from spikemesh.lm.layers import LIF, StdpWindow
from spikemesh.lm.model import ModelConfig, Population, Projection, SpikingLM, initialize, measure_spike_rates
from tests.support.stdp import stdp_drift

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
STDP_STEPS = 40
STDP_BATCH_SIZE = 4
STDP_STEP_SIZE = 0.1
"""The size of one STDP step, relative to the root mean square of the layer's weights."""
MAX_THRESHOLD_FACTOR = 16.0
BISECTION_STEPS = 10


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
        _restore_rates(model, torch.from_numpy(sample_sequences(0)))
    return model


def get_populations(model: SpikingLM) -> Mapping[str, LIF]:
    return {name: module for name, module in model.named_modules() if isinstance(module, LIF)}


def record_spikes(model: SpikingLM, tokens: Tensor) -> dict[str, Tensor]:
    """Return the spikes [L, B, N] of every population on `tokens` [B, L]."""
    spikes: dict[str, Tensor] = {}

    def hook(name: str, _module: nn.Module, _inputs: object, outputs: tuple[Tensor, Tensor]) -> None:
        spikes[name] = outputs[0]

    with torch.no_grad(), ExitStack() as stack:
        for name, neurons in get_populations(model).items():
            stack.enter_context(neurons.register_forward_hook(partial(hook, name)))
        model(tokens)
    return spikes


@torch.no_grad()
def _apply_stdp(model: SpikingLM, tokens: Tensor, *, shuffle: bool) -> None:
    """Move each synapse by its expected STDP drift on the tokens.

    Each neuron keeps the mean and standard deviation of its weights (synaptic scaling), because its threshold was
    fitted to them.
    """
    spikes = record_spikes(model, tokens)
    order = torch.randperm(tokens.shape[1], generator=torch.Generator().manual_seed(0))
    for projection, neurons in _iter_plastic_pairs(model):
        pre = torch.cat([spikes[name] for name in projection.sources], -1)
        post = spikes[neurons.name][order] if shuffle else spikes[neurons.name]
        rows, columns = model.config.layout.get_block_indices(projection)
        drift = stdp_drift(pre, post, StdpWindow())[rows[:, None, :], columns[:, :, None]]
        weight = model.get_parameter(projection.weight_name)
        updated = weight + STDP_STEP_SIZE * weight.norm() / drift.norm() * drift
        weight.copy_(_match_moments(updated, like=weight))


def _iter_plastic_pairs(model: SpikingLM) -> Iterator[tuple[Projection, Population]]:
    """Yield each projection together with the next population that its current drives.

    The readout drives no population. Populations behind fast weights are skipped, because their spikes do not pair with
    the projection's input spikes.
    """
    parts = model.config.layout.parts
    for index, part in enumerate(parts):
        if isinstance(part, Projection):
            downstream = (p for p in parts[index:] if isinstance(p, Population) and p.current == part.target)
            yield from ((part, neurons) for neurons in [*downstream][:1] if not neurons.fast_weights)


def _match_moments(weights: Tensor, *, like: Tensor) -> Tensor:
    """Give each neuron in `weights` [groups, inputs, neurons] the mean and standard deviation it has in `like`."""
    std, mean = torch.std_mean(weights, 1, keepdim=True)
    old_std, old_mean = torch.std_mean(like, 1, keepdim=True)
    return (weights - mean) / std * old_std + old_mean


@torch.no_grad()
def _restore_rates(model: SpikingLM, tokens: Tensor) -> None:
    """Scale each population's thresholds by the factor at which it fires at its target rate, found by bisection."""
    for name, population in model.config.layout.populations.items():
        threshold = model.get_parameter(f"{name}.threshold")
        original = threshold.clone()
        low = 1 / MAX_THRESHOLD_FACTOR
        high = MAX_THRESHOLD_FACTOR
        for _ in range(BISECTION_STEPS):
            factor = math.sqrt(low * high)
            threshold.copy_(torch.where(original > 0, original * factor, original / factor))
            if measure_spike_rates(model, tokens)[name] > population.target_rate:
                low = factor
            else:
                high = factor
