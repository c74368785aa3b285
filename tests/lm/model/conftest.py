"""Fixtures that provide two small initialized models: one with every component, and a pure LIF network."""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest
import torch

from spikemesh.lm.model import ModelConfig, SpikingLM, initialize

FULL_CONFIG = ModelConfig(
    d_model=48, d_ff=64, num_layers=2, ngram_rows=64, ngram_dim=16, column_embedding=True, fast_weight_heads=2
)
LIF_CONFIG = ModelConfig(
    d_model=48,
    d_ff=64,
    num_layers=2,
    max_event=1,
    gate=False,
    norm=False,
    ngram_order=1,
    word_embedding=False,
    copy_length=0,
)
"""Binary spikes, and no gate, norms, tables, fast weights or copy head."""
CONFIGS = {"full": FULL_CONFIG, "lif": LIF_CONFIG}


@pytest.fixture(scope="session", params=CONFIGS)
def config(request: pytest.FixtureRequest) -> ModelConfig:
    return CONFIGS[request.param]


@pytest.fixture(scope="session")
def tokens() -> npt.NDArray[np.int64]:
    """Return sequences of real text, [B, L]."""
    text = np.frombuffer(Path(argparse.__file__).read_bytes(), np.uint8)
    starts = np.random.default_rng(5).integers(0, len(text) - 96, 24)
    return text[starts[:, None] + np.arange(96)].astype(np.int64)


@pytest.fixture
def model(config: ModelConfig, tokens: npt.NDArray[np.int64]) -> SpikingLM:
    torch.set_num_threads(1)
    return initialize(config, tokens, seed=3)
