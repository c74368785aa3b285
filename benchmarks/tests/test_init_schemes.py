"""The schemes of `init_study` differ in the way that their names say, and its measure of drift can tell."""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor

from benchmarks.model.support.init_schemes import Scheme, compute_relative_drift, initialize_with_scheme, record_spikes
from spikemesh.lm.data import TokenizedText, sample_batch
from spikemesh.lm.tokenizer import Tokenizer
from spikemesh.models.spiking.model import ModelConfig

# In a run of spaces, all currents are equal, so a neuron fires on all of them or on none.
UNINDENTED = b" ".join(Path(argparse.__file__).read_bytes().split())
TEXT = TokenizedText(np.frombuffer(UNINDENTED, np.uint8), Tokenizer())
TOKENS = sample_batch(TEXT, seed=0, step=0, batch_size=8, seq_len=128)
CONFIG = ModelConfig(d_model=64, d_ff=64, density=0.5, gate=False, ff_rate_init=0.3)


def record_initial_spikes(scheme: Scheme, seed: int = 0) -> dict[str, Tensor]:
    return record_spikes(initialize_with_scheme(scheme, CONFIG, TOKENS, seed=seed), torch.from_numpy(TOKENS))


@pytest.mark.parametrize("scheme", Scheme)
def test_only_calibrated_neurons_fire_at_the_target_rate(scheme: Scheme) -> None:
    rates = record_initial_spikes(scheme)["blocks.0.hidden"].mean((0, 1))
    is_on_target = float((rates - CONFIG.ff_rate_init).abs().max()) < 0.02
    assert is_on_target == (scheme is not Scheme.UNCALIBRATED)


def test_balancing_lowers_the_measured_drift() -> None:
    """The drift of so small a model varies between seeds, so three are added up."""

    def measure_drift(scheme: Scheme) -> float:
        return sum(compute_relative_drift(CONFIG, record_initial_spikes(scheme, seed)) for seed in range(3))

    assert measure_drift(Scheme.BALANCED) < 0.8 * measure_drift(Scheme.CALIBRATED)
