"""Fixtures for a small model, its initial weights and a training text."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch

from spikemesh.diloco.outer import OuterConfig, ParameterVector
from spikemesh.lm.data import TokenizedText, sample_batch
from spikemesh.lm.data.documents import Bytes
from spikemesh.lm.train import TrainConfig, Trainer
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.model import ModelConfig, initialize
from spikemesh.models.spiking.model.weights import Floats
from tests.models.spiking.model.conftest import LIF_CONFIG

OUTER_CONFIG = OuterConfig()


@pytest.fixture(scope="session")
def text() -> Bytes:
    return np.frombuffer(Path(argparse.__file__).read_bytes(), np.uint8)


@pytest.fixture(scope="session")
def config() -> ModelConfig:
    return LIF_CONFIG.replace(num_layers=1)


@pytest.fixture(scope="session")
def tokenized(config: ModelConfig, text: Bytes) -> TokenizedText:
    return TokenizedText(text, config.tokenizer)


@pytest.fixture(scope="session")
def train_config() -> TrainConfig:
    return TrainConfig(
        budget_tokens=4 * 3 * 4 * 32,
        inner_steps=3,
        batch_size=4,
        seq_len=32,
        learning_rate=0.02,
        warmup_steps=1,
        weight_decay=0.01,
    )


@pytest.fixture(scope="session")
def initial_weights(config: ModelConfig, tokenized: TokenizedText) -> Floats:
    torch.set_num_threads(1)
    sample = sample_batch(tokenized, seed=1, step=0, batch_size=16, seq_len=64)[:, :-1]
    return ParameterVector(initialize(config, sample, seed=2))[:]


@pytest.fixture
def make_trainer(
    config: ModelConfig, train_config: TrainConfig, initial_weights: Floats, text: Bytes
) -> Callable[..., Trainer]:
    return lambda seed=7, train_config=train_config, outer_config=OUTER_CONFIG, **options: Trainer(
        SpikingFamily(config), train_config, outer_config, initial_weights, text, seed=seed, **options
    )
