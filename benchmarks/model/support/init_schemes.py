"""Three initialization schemes, and what they do to firing rates and to spike-timing-dependent plasticity (STDP).

Shapes: L tokens, B batch, N neurons.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from enum import StrEnum, auto
from functools import partial

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from spikemesh.models.spiking.layers import StdpWindow
from spikemesh.models.spiking.model import ModelConfig, SpikingLM, initialize
from testbed.stdp import stdp_drift


class Scheme(StrEnum):
    """Each scheme adds one step to the one before. For one seed, all of them draw the same random numbers."""

    UNCALIBRATED = auto()
    """Scaled random weights, and thresholds of 1 as in most libraries."""
    CALIBRATED = auto()
    """Thresholds at which each neuron fires at its target rate."""
    BALANCED = auto()
    """The default in spikemesh: calibrated, with weights whose sum STDP would change little."""


def initialize_with_scheme(scheme: Scheme, config: ModelConfig, tokens: npt.NDArray[np.int64], seed: int) -> SpikingLM:
    """Initialize a model on the text `tokens` [B, L]."""
    window = StdpWindow() if scheme is Scheme.BALANCED else None
    model = initialize(config, tokens, seed=seed, window=window)
    if scheme is Scheme.UNCALIBRATED:
        for name in config.layout.populations:
            nn.init.ones_(model.get_parameter(f"{name}.threshold"))
    return model


def record_spikes(model: SpikingLM, tokens: Tensor) -> dict[str, Tensor]:
    """Return the spikes [L, B, N] of every population on `tokens` [B, L]. An event of any size counts as 1."""
    spikes: dict[str, Tensor] = {}

    def hook(name: str, _module: nn.Module, _inputs: object, outputs: tuple[Tensor, Tensor]) -> None:
        events, _ = outputs
        spikes[name] = events.sign()

    with torch.no_grad(), ExitStack() as stack:
        for name in model.config.layout.populations:
            stack.enter_context(model.get_submodule(name).register_forward_hook(partial(hook, name)))
        model(tokens)
    return spikes


def compute_relative_drift(config: ModelConfig, spikes: Mapping[str, Tensor]) -> float:
    """Return how much STDP would change the summed weights of the hidden neurons, relative to potentiation alone.

    This covers the synapses of every `w_in`, including those of the gates.
    """
    drift = 0.0
    potentiation = 0.0
    for index in range(config.num_layers):
        rows, columns = config.layout.get_block_indices(config.layout.matrices[f"blocks.{index}.w_in.weight"])
        # The gates are the second half of the outputs, and belong to the same neurons as the first half.
        for neurons, inputs in zip(rows % config.d_ff, columns, strict=True):
            pre = spikes[f"blocks.{index}.input"][:, :, inputs]
            post = spikes[f"blocks.{index}.hidden"][:, :, neurons]
            drift += float(stdp_drift(pre, post, StdpWindow()).sum(1).abs().sum())
            potentiation += float(stdp_drift(pre, post, StdpWindow(depression_ratio=0.0)).sum())
    return drift / potentiation
