"""Fixtures that provide a small initialized model of each family."""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest
import torch

from spikemesh.models import ClassicConfig, ModelConfig, SpikingLM, initialize
from spikemesh.models.burst import BurstConfig

CONFIGS: dict[str, ModelConfig] = {
    "classic": ClassicConfig(d_model=48, d_ff=64, num_layers=2, density=0.25),
    "burst": BurstConfig(
        d_model=48,
        d_ff=64,
        num_layers=2,
        num_axon_delays=4,
        density=0.25,
        ascii=True,
        ngram_rows=64,
        ngram_dim=16,
        column_embedding=True,
        fast_weight_heads=2,
    ),
}
BLOCK_CONFIG = CONFIGS["burst"].replace(block_sparse=True, ascii=False)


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
