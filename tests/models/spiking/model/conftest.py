"""Fixtures that provide two small initialized models: one with every component, and a pure LIF network."""

from __future__ import annotations

import argparse
from copy import deepcopy
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest
import torch

from spikemesh.models.spiking.model import ModelConfig, SpikingLM, initialize
from testbed.runtime.tokenizer import TOKENIZER, VOCAB_SIZE

FULL_CONFIG = ModelConfig(
    vocab_size=VOCAB_SIZE,
    merges=TOKENIZER.to_base64(),
    d_model=48,
    embedding_divisor=2,
    d_ff=64,
    num_layers=2,
    d_memory=32,
)
"""Every component, a narrow embedding, and a tokenizer with merges that leaves some IDs unused."""
LIF_CONFIG = ModelConfig(d_model=48, d_ff=64, num_layers=2, max_event=1, gate=False, norm=False, copy_length=0)
"""Bytes and binary spikes, and no gate, norms, memory or copy head."""
CONFIGS = {"full": FULL_CONFIG, "lif": LIF_CONFIG}
VARIANTS = {
    **CONFIGS,
    "binary": FULL_CONFIG.replace(max_event=1),
    "7-levels": FULL_CONFIG.replace(max_event=7),
    "no-gate": FULL_CONFIG.replace(gate=False),
    "no-norm": FULL_CONFIG.replace(norm=False),
    "no-memory": FULL_CONFIG.replace(d_memory=0),
    "dense": FULL_CONFIG.replace(density=1.0),
    "no-context": FULL_CONFIG.replace(conv_size=1, copy_length=0, embedding_divisor=1),
}
"""Every switch is on in some of these configs and off in others."""


@pytest.fixture(scope="session", params=CONFIGS)
def config(request: pytest.FixtureRequest) -> ModelConfig:
    return CONFIGS[request.param]


@pytest.fixture(scope="session")
def tokens() -> npt.NDArray[np.int64]:
    """Return sequences of real text, [B, L]. Its tokens are single bytes, which every tokenizer has."""
    text = np.frombuffer(Path(argparse.__file__).read_bytes(), np.uint8)
    starts = np.random.default_rng(5).integers(0, len(text) - 96, 24)
    return text[starts[:, None] + np.arange(96)].astype(np.int64)


_initialized: dict[ModelConfig, SpikingLM] = {}


@pytest.fixture
def model(config: ModelConfig, tokens: npt.NDArray[np.int64]) -> SpikingLM:
    """Return a copy that the test may change. Calibrating takes longer than most tests, so it happens once."""
    torch.set_num_threads(1)
    if config not in _initialized:
        _initialized[config] = initialize(config, tokens, seed=3)
    return deepcopy(_initialized[config])


def perturb(model: SpikingLM) -> SpikingLM:
    """Add noise to all parameters, so that those that start out equal or near zero affect the logits too."""
    generator = torch.Generator().manual_seed(0)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter += 0.1 * torch.randn(parameter.shape, generator=generator)
    return model
