"""Tests for the inner optimizer step."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from spikemesh.lm.data import TokenizedText, sample_batch
from spikemesh.lm.train import TrainConfig, make_optimizer
from spikemesh.models.spiking.model import ModelConfig, Role, initialize
from tests.lm.train.reference import train_step


@pytest.mark.parametrize("width", [32, 64, 128])
def test_fan_in_scaling_makes_step_size_independent_of_width(tokenized: TokenizedText, width: int) -> None:
    """Adam's first step moves each weight by its learning rate, so a neuron's total is `lr * lr_base_fan_in`."""
    train_config = TrainConfig(lr_base_fan_in=20.0, head_lr_mult=0.5, grad_clip=1e6)
    sequences = sample_batch(tokenized, seed=1, step=0, batch_size=4, seq_len=64)
    model = initialize(ModelConfig(d_model=width, d_ff=3 * width, density=0.25), sequences[:, :-1], seed=2)
    before = {name: values.detach().clone() for name, values in model.named_parameters()}
    train_step(model, make_optimizer(model, train_config), torch.from_numpy(sequences), 0.001, train_config)
    for name, matrix in model.config.layout.matrices.items():
        change = (model.get_parameter(name) - before[name]).detach().abs().numpy()
        total_change = change.max() * matrix.fan_in
        assert total_change == pytest.approx(0.001 * 20 * (0.5 if matrix.role is Role.HEAD else 1), rel=0.01)
        assert np.median(change[change > 0]) == pytest.approx(change.max(), rel=0.01)
