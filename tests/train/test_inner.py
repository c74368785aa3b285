"""What a step does, at any size of a model."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from spikemesh.models import initialise
from spikemesh.models.burst import BurstConfig
from spikemesh.models.graph import READOUT
from spikemesh.train import AdamW, Bytes, TrainConfig, batch
from spikemesh.train.step import train_step


@pytest.mark.parametrize("width", [32, 64, 128])
def test_a_neuron_learns_as_much_from_a_step_at_any_width(text: Bytes, width: int) -> None:
    """The first step of Adam moves each synapse by its learning rate: all of a neuron's together by that of one with
    the fan-in that the recipe names."""
    recipe = TrainConfig(learning_rate_fan_in=20.0, head_rate_scale=0.5, grad_clip=1e6)
    windows = batch(text, seed=1, step=0, batch_size=4, num_tokens=64)
    model = initialise(BurstConfig(width=width, hidden=3 * width, density=0.25), windows[:, :-1], seed=2)
    before = {name: values.detach().clone() for name, values in model.named_parameters()}
    train_step(model, AdamW(model, recipe), torch.from_numpy(windows), 0.001, recipe)
    for name, projection in model.graph.projections.items():
        moved = (model.get_parameter(name) - before[name]).detach().abs().numpy()
        together = moved.max() * projection.fan_in
        assert together == pytest.approx(0.001 * 20 * (0.5 if projection.target == READOUT else 1), rel=0.01)
        assert np.median(moved[moved > 0]) == pytest.approx(moved.max(), rel=0.01)
