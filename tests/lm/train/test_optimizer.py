"""Tests for the inner optimizer's steps and its saved state."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
import pytest
import torch

from spikemesh.diloco.outer import ParameterVector
from spikemesh.errors import InvalidData
from spikemesh.lm.train import InnerOptimizer, ParamGroup, TrainConfig, make_optimizer
from spikemesh.lm.train.memory import estimate_moment_bytes
from spikemesh.lm.train.muon import orthogonalize
from spikemesh.models.spiking.model import SpikingLM
from spikemesh.swarm.codec import read_tensor_file, write_tensors
from tests.models.spiking.model.conftest import FULL_CONFIG

CONFIG = FULL_CONFIG.replace(num_layers=1)


class Learner:
    """A model with random weights, whose optimizer steps on random gradients."""

    def __init__(self, optimizer: str) -> None:
        self.model = SpikingLM(CONFIG)
        self.weights = ParameterVector(self.model)
        self.weights.copy_(self.draw(0))
        self.train_config = TrainConfig(optimizer=optimizer, weight_decay=0.5, swarm_beta1=0.5, lr_base_fan_in=20.0)
        self.optimizer = make_optimizer(self.model, self.train_config)

    def draw(self, seed: int) -> np.ndarray:
        return np.random.default_rng(seed).standard_normal(self.weights.shape, np.float32)

    def train(self, seeds: Iterable[int]) -> np.ndarray:
        """Take one step per seed, and return the weights."""
        for seed in seeds:
            gradient = torch.from_numpy(self.draw(seed))
            for name, values in self.model.named_parameters():
                values.grad = gradient[self.weights.spans[name]].view_as(values)
            self.optimizer.step(0.01)
        return self.weights[:]

    def save(self) -> dict[str, np.ndarray]:
        return read_tensor_file(write_tensors(self.optimizer.state()))


class SlicesOnly:
    """A vector that, like one in a file, can be read only in slices."""

    def __init__(self, values: np.ndarray) -> None:
        self.dtype = values.dtype
        self.shape = values.shape
        self._values = values

    def __getitem__(self, span: slice) -> np.ndarray:
        assert isinstance(span, slice) and len(self.shape) == 1
        return self._values[span]


def test_muon_changes_only_the_steps_of_the_matrices() -> None:
    learner = Learner("muon")
    differs = learner.train([1, 2]) != Learner("adamw").train([1, 2])
    names = {name for name, span in learner.weights.spans.items() if differs[span].any()}
    assert names == set(CONFIG.layout.matrices)


@pytest.mark.parametrize(("shape", "gradient_size"), [((24, 96), 1.0), ((96, 24), 1e-9), ((3, 24, 96), 1e6)])
def test_muon_takes_nesterov_steps_of_the_configured_size(shape: tuple[int, ...], gradient_size: float) -> None:
    """Two of these sizes are outside the range of float16, in which the momentum is stored."""
    weights = torch.ones(shape)
    groups = {"weights": ParamGroup(lr_multiplier=2.0, weight_decay=0.5, allows_muon=True)}
    train_config = TrainConfig(optimizer="muon", muon_step_rms=0.4, swarm_beta1=0.7)
    optimizer = InnerOptimizer({"weights": weights}, groups, train_config)
    optimizer.in_swarm = True
    momentum = torch.zeros(shape)
    for gradient in torch.randn(3, *shape, generator=torch.Generator().manual_seed(0)):
        decayed = (1 - 0.2 * 0.5) * weights
        weights.grad = gradient_size * gradient
        optimizer.step(0.1)
        step = decayed - weights
        momentum = 0.7 * momentum + gradient
        direction = orthogonalize(gradient + 0.7 * momentum)
        assert torch.allclose(step / step.norm(), direction / direction.norm(), atol=1e-4)
        assert 0.68 < step.square().mean().sqrt() / (0.2 * 0.4) < 1.21  # the range of the singular values


@pytest.mark.parametrize(("optimizer", "min_ratio", "max_ratio"), [("muon", 0, 0.01), ("adamw", 0.9, 1.1)])
def test_only_adamw_takes_full_steps_against_absent_tokens(optimizer: str, min_ratio: float, max_ratio: float) -> None:
    """This is why only AdamW needs `floor_second_moments`. The text lacks the second half of the vocabulary."""
    head = torch.zeros(32, 256)
    groups = {"head": ParamGroup(1.0, 0.0, allows_muon=True)}
    head.grad = torch.randn(head.shape, generator=torch.Generator().manual_seed(0))
    head.grad[:, 128:] *= 0.001
    InnerOptimizer({"head": head}, groups, TrainConfig(optimizer=optimizer)).step(0.01)
    assert min_ratio < head[:, 128:].norm() / head[:, :128].norm() < max_ratio


@pytest.mark.parametrize("optimizer", ["muon", "adamw"])
def test_state_has_the_estimated_size_and_resumes_bit_for_bit(optimizer: str) -> None:
    first = Learner(optimizer)
    resumed = Learner(optimizer)
    first.optimizer.in_swarm = True
    resumed.weights.copy_(first.train([1, 2]))
    state: dict[str, Any] = first.save()
    num_bytes = sum(values.nbytes for key, values in state.items() if key != "inner.counters")
    assert num_bytes == estimate_moment_bytes(CONFIG.layout, first.train_config)
    assert write_tensors(first.optimizer.state(copy=True)) == write_tensors(state)
    resumed.optimizer.load_state({key: SlicesOnly(values) for key, values in state.items()})
    assert np.array_equal(first.train([3, 4]), resumed.train([3, 4]))


def test_reset_clears_the_moments() -> None:
    used = Learner("muon")
    fresh = Learner("muon")
    fresh.weights.copy_(used.train([1, 2]))
    used.optimizer.reset()
    assert np.array_equal(used.train([3]), fresh.train([3]))


def test_invalid_state_is_rejected() -> None:
    learner = Learner("muon")
    state = learner.save()
    for bad_state, reason in (
        (Learner("adamw").save(), "another run"),
        (state | {"muon.norms": state["muon.norms"][:-1]}, "another run"),
        (state | {"muon.directions": state["muon.directions"] + np.float16("nan")}, "non-finite"),
        (state | {"inner.counters": np.array([-1, 0])}, "negative"),
    ):
        with pytest.raises(InvalidData, match=reason):
            learner.optimizer.load_state(bad_state)
