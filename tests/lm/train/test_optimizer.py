"""Tests for the inner optimizer's steps and its saved state."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import numpy as np
import pytest
import safetensors.numpy
import torch

from spikemesh.diloco.outer import OuterConfig, ParameterVector
from spikemesh.errors import InvalidData
from spikemesh.lm.checks import measure_step_size
from spikemesh.lm.data import TokenizedText
from spikemesh.lm.data.documents import Bytes
from spikemesh.lm.train import DeviceModel, DevicePlan, ParamGroup, TrainConfig, Trainer, TrainingStep
from spikemesh.lm.train.memory import estimate_moment_bytes
from spikemesh.lm.train.modules import seeded
from spikemesh.lm.train.muon import orthogonalize
from spikemesh.lm.train.optimizer import INDEX_KEY, InnerOptimizer, make_default_optimizers
from spikemesh.models.spiking.model import SpikingLM
from spikemesh.swarm.codec import write_tensors
from tests.lm.train.gru import GruFamily
from tests.lm.train.reference import on_device
from tests.lm.train.test_self_check import train_round
from tests.lm.train.test_trainer import get_live_weights, round_trip_state
from tests.models.spiking.model.conftest import FULL_CONFIG

CONFIG = FULL_CONFIG.replace(num_layers=1)


class Learner:
    """A model with random weights, whose optimizer steps on random gradients."""

    def __init__(self, optimizer: str) -> None:
        self.model = SpikingLM(CONFIG)
        self.weights = ParameterVector(self.model)
        self.weights.copy_(self.draw(0))
        self.train_config = TrainConfig(optimizer=optimizer, weight_decay=0.5, swarm_beta1=0.5, lr_base_fan_in=20.0)
        self.step = TrainingStep(on_device(self.model), self.train_config)

    @property
    def optimizer(self) -> InnerOptimizer:
        return self.step.optimizer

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
        return safetensors.numpy.load(write_tensors(self.optimizer.state()))


class SlicesOnly:
    """A vector that, like one in a file, can be read only in slices."""

    def __init__(self, values: np.ndarray) -> None:
        self.dtype = values.dtype
        self.shape = values.shape
        self._values = values

    def __getitem__(self, span: slice) -> np.ndarray:
        assert isinstance(span, slice) and len(self.shape) == 1
        return self._values[span]


def make_optimizer(weights: torch.Tensor, group: ParamGroup, train: TrainConfig) -> InnerOptimizer:
    groups = [{"params": [weights], "lr": train.learning_rate * group.lr_multiplier, **group._asdict()}]
    return InnerOptimizer(make_default_optimizers(groups, train, DevicePlan(micro_batch=1)), train)


def test_muon_changes_only_the_steps_of_the_matrices() -> None:
    learner = Learner("muon")
    differs = learner.train([1, 2]) != Learner("adamw").train([1, 2])
    names = {name for name, span in learner.weights.spans.items() if differs[span].any()}
    assert names == set(CONFIG.layout.matrices)


@pytest.mark.parametrize(("shape", "gradient_size"), [((24, 96), 1.0), ((96, 24), 1e-9), ((3, 24, 96), 1e6)])
def test_muon_takes_nesterov_steps_of_the_configured_size(shape: tuple[int, ...], gradient_size: float) -> None:
    """Two of these sizes are outside the range of float16, in which the momentum is stored."""
    weights = torch.ones(shape)
    group = ParamGroup(lr_multiplier=2.0, weight_decay=0.5, allows_muon=True)
    train_config = TrainConfig(optimizer="muon", muon_step_rms=0.4, beta1=0.0, swarm_beta1=0.7)
    optimizer = make_optimizer(weights, group, train_config)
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


@pytest.mark.parametrize("optimizer", ["muon", "adamw"])
def test_state_has_the_estimated_size_and_resumes_bit_for_bit(optimizer: str) -> None:
    first = Learner(optimizer)
    resumed = Learner(optimizer)
    first.optimizer.in_swarm = True
    resumed.weights.copy_(first.train([1, 2]))
    state: dict[str, Any] = first.save()
    num_bytes = sum(values.nbytes for key, values in state.items() if key != INDEX_KEY)
    num_bytes -= 4 * len(first.optimizer.optimizers[-1].state)  # AdamW counts the steps of each tensor.
    assert num_bytes == estimate_moment_bytes(first.step.model.family, first.train_config)
    assert write_tensors(first.optimizer.state(copy=True)) == write_tensors(state)
    resumed.optimizer.load_state({key: SlicesOnly(values) for key, values in state.items()})
    assert np.array_equal(first.train([3, 4]), resumed.train([3, 4]))


def test_reset_clears_the_moments() -> None:
    used = Learner("muon")
    fresh = Learner("muon")
    fresh.weights.copy_(used.train([1, 2]))
    old = used.optimizer
    used.step.reset()
    assert not any(optimizer.state for optimizer in old.optimizers), "a GPU has no room for two states"
    assert np.array_equal(used.train([3]), fresh.train([3]))


def test_invalid_state_is_rejected() -> None:
    learner = Learner("muon")
    learner.train([1])
    state = learner.save()
    family = GruFamily(GruFamily.Config())
    other_model = TrainingStep(DeviceModel(family, family.build(), DevicePlan(micro_batch=1)), TrainConfig())
    other_keys = state[INDEX_KEY].tobytes().replace(b"norms", b"forms")
    for bad_state, reason in (
        (other_model.optimizer.state(), "another run"),
        (state | {"inner.device.float32": state["inner.device.float32"][:-1]}, "another run"),
        (state | {"inner.device.float16": state["inner.device.float16"] + np.float16("nan")}, "non-finite"),
        (state | {INDEX_KEY: np.frombuffer(other_keys, np.uint8)}, "damaged"),
        ({}, "damaged"),
    ):
        with pytest.raises(InvalidData, match=reason):
            learner.optimizer.load_state(bad_state)


# --- A family's own optimizers

Groups = list[dict[str, Any]]


def make_family(make_optimizers: Callable[[Groups], list[torch.optim.Optimizer]]) -> GruFamily:
    class OwnOptimizers(GruFamily):
        def make_optimizers(self, groups: Groups, train: TrainConfig, plan: DevicePlan) -> list[torch.optim.Optimizer]:
            return make_optimizers(groups)

    return OwnOptimizers(OwnOptimizers.Config())


def make_muon_and_adamw(groups: Groups) -> list[torch.optim.Optimizer]:
    matrices = [group for group in groups if group["allows_muon"]]
    others = [group for group in groups if not group["allows_muon"]]
    return [torch.optim.Muon(matrices), torch.optim.AdamW(others)]


OPTIMIZERS = {
    "SGD": (0.2, lambda groups: [torch.optim.SGD(groups, momentum=0.9)]),
    "RMSprop": (0.005, lambda groups: [torch.optim.RMSprop(groups)]),
    "Adagrad": (0.05, lambda groups: [torch.optim.Adagrad(groups)]),
    "Adafactor": (0.05, lambda groups: [torch.optim.Adafactor(groups)]),
    "NAdam": (0.02, lambda groups: [torch.optim.NAdam(groups)]),
    "fused AdamW": (0.02, lambda groups: [torch.optim.AdamW(groups, fused=True)]),
    "Muon and AdamW": (0.05, make_muon_and_adamw),
}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_own_optimizer_trains_passes_the_self_check_and_resumes_bit_for_bit(name: str, text: Bytes) -> None:
    learning_rate, make_optimizers = OPTIMIZERS[name]
    family = make_family(make_optimizers)
    config = TrainConfig(
        learning_rate=learning_rate, inner_steps=5, batch_size=8, seq_len=8, warmup_steps=1, weight_decay=0.01
    )
    config = config.replace(step_size=measure_step_size(family, config, TokenizedText(text, family.tokenizer)))
    with seeded(0):
        initial = family.build()
    theta = ParameterVector(initial)[:]
    make_trainer = partial(Trainer, family, config, OuterConfig(), theta, text, seed=0, held_out=text)

    first = make_trainer()
    assert all(train_round(first, number) for number in range(3))
    assert first.learner.evaluate(first.learner.outer.merged) < first.learner.evaluate(theta) - 0.3
    unchanged = {key for key, values in first.model.named_parameters() if values.equal(initial.get_parameter(key))}
    assert unchanged == {"frozen", "unused"}

    assert write_tensors(first.state(copy=True)) == write_tensors(first.state(copy=False))
    resumed = make_trainer(position=first.batches.position)
    for trainer in (first, resumed):
        trainer.learner.outer.rebase(first.learner.outer.merged)
    resumed.learner.load_state(round_trip_state(first))
    assert first.train(3, 0.5) == resumed.train(3, 0.5)
    assert np.array_equal(get_live_weights(first), get_live_weights(resumed))


def test_schedule_keeps_the_learning_rates_that_a_family_has_chosen() -> None:
    family = make_family(lambda groups: [torch.optim.SGD([group | {"lr": 0.5} for group in groups])])
    module = family.build()
    step = TrainingStep(DeviceModel(family, module, DevicePlan(micro_batch=1)), TrainConfig(learning_rate=0.02))
    module.scalar.grad = torch.tensor(1.0)
    step.optimizer.step(0.01)
    assert module.scalar.item() == pytest.approx(1 - 0.25)
