"""Fixtures for a small model, its initial weights and a training text."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
import torch

from spikemesh.models import ClassicConfig, initialize, to_flat_tensors
from spikemesh.outer import OuterConfig
from spikemesh.train import TrainConfig, Trainer, sample_batch
from spikemesh.train.data.documents import Bytes

Tensors = Mapping[str, npt.NDArray[Any]]

OUTER_CONFIG = OuterConfig()


@pytest.fixture(scope="session")
def text() -> Bytes:
    return np.frombuffer(Path(argparse.__file__).read_bytes(), np.uint8)


@pytest.fixture(scope="session")
def config() -> ClassicConfig:
    return ClassicConfig(d_model=48, d_ff=64, num_layers=1, density=0.25)


@pytest.fixture(scope="session")
def train_config() -> TrainConfig:
    return TrainConfig(
        num_rounds=4,
        inner_steps=3,
        batch_size=4,
        seq_len=32,
        learning_rate=0.02,
        weight_decay=0.01,
    )


@pytest.fixture(scope="session")
def initial_weights(config: ClassicConfig, text: Bytes) -> Tensors:
    torch.set_num_threads(1)
    sample = sample_batch(text, seed=1, step=0, batch_size=16, seq_len=64)[:, :-1]
    return to_flat_tensors(initialize(config, sample, seed=2))


@pytest.fixture
def make_trainer(
    config: ClassicConfig, train_config: TrainConfig, initial_weights: Tensors, text: Bytes
) -> Callable[..., Trainer]:
    return lambda seed=7, train_config=train_config, outer_config=OUTER_CONFIG, **options: Trainer(
        config, train_config, outer_config, initial_weights, text, seed=seed, **options
    )
