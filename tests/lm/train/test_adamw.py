"""Tests for AdamW's 8-bit moments and its saved state."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any

import numpy as np
import pytest
import torch

from spikemesh.diloco.outer import ParameterVector
from spikemesh.errors import InvalidData, MissingPackage, SpikemeshError
from spikemesh.lm.model import SpikingLM
from spikemesh.lm.train import AdamW, TrainConfig, device, plan_training, quantized_moments
from spikemesh.lm.train.memory import estimate_moment_bytes, select_quantized
from spikemesh.swarm.codec import read_tensor_file, write_tensors
from tests.lm.model.conftest import FULL_CONFIG

CONFIG = FULL_CONFIG.replace(d_model=104, d_ff=88, num_layers=1, embedding_divisor=1)


class Learner:
    """A model with random weights, whose optimizer steps on random gradients."""

    def __init__(self, moment_bits: int) -> None:
        self.model = SpikingLM(CONFIG)
        self.weights = ParameterVector(self.model)
        self.weights.copy_(self.draw(0))
        config = TrainConfig(moment_bits=moment_bits, weight_decay=0.5, swarm_beta1=0.5, lr_base_fan_in=20.0)
        self.optimizer = AdamW(self.model, config)

    def draw(self, seed: int) -> np.ndarray:
        return np.random.default_rng(seed).standard_normal(self.weights.shape, np.float32)

    def train(self, seeds: Iterable[int]) -> np.ndarray:
        """Take one step per seed, and return the weights."""
        for seed in seeds:
            gradient = torch.from_numpy(self.draw(seed))
            for name, values in self.model.named_parameters():
                values.grad = gradient[self.weights.spans[name]].view_as(values)
            with torch.no_grad():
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


@pytest.mark.long
def test_8_bit_steps_are_close_for_matrices_and_exact_for_the_rest() -> None:
    compact = Learner(8)
    full = Learner(32)
    expected, actual = (learner.train(range(1, 9)) - learner.draw(0) for learner in (full, compact))
    inexact = set()
    for name, span in full.weights.spans.items():
        if error := np.linalg.norm(actual[span] - expected[span]):
            assert error < 0.05 * np.linalg.norm(expected[span]), name
            inexact.add(name)
    layout = full.model.config.layout
    assert inexact == select_quantized(layout, 8)
    assert set() < inexact < set(layout.matrices)  # The smallest matrix is not quantized.


def test_tiles_do_not_change_the_result(monkeypatch: pytest.MonkeyPatch) -> None:
    expected = Learner(8).train([1, 2, 3])
    monkeypatch.setattr(quantized_moments, "CPU_TILE_SIZE", 1024)
    assert np.array_equal(Learner(8).train([1, 2, 3]), expected)


@pytest.mark.parametrize("moment_bits", [32, 8])
def test_state_has_the_estimated_size_and_resumes_bit_for_bit(moment_bits: int) -> None:
    first = Learner(moment_bits)
    resumed = Learner(moment_bits)
    first.optimizer.in_swarm = True
    resumed.weights.copy_(first.train([1, 2]))
    state: dict[str, Any] = first.save()
    num_bytes = sum(values.nbytes for key, values in state.items() if key != "adam.counters")
    assert num_bytes == estimate_moment_bytes(first.model.config.layout, moment_bits)
    resumed.optimizer.load_state({key: SlicesOnly(values) for key, values in state.items()})
    assert np.array_equal(first.train([3, 4]), resumed.train([3, 4]))


def test_reset_clears_8_bit_moments() -> None:
    used = Learner(8)
    fresh = Learner(8)
    fresh.weights.copy_(used.train([1, 2]))
    used.optimizer.reset()
    assert np.array_equal(used.train([3]), fresh.train([3]))


def test_invalid_state_is_rejected() -> None:
    learner = Learner(8)
    state = learner.save()
    for bad_state, reason in (
        (Learner(32).save(), "another run"),
        (state | {"adam.exp_avg.codes": state["adam.exp_avg.codes"][:-1]}, "another run"),
        (state | {"adam.exp_avg.scales": state["adam.exp_avg.scales"] + np.float32("nan")}, "non-finite"),
        (state | {"adam.counters": np.array([-1, 0])}, "negative"),
    ):
        with pytest.raises(InvalidData, match=reason):
            learner.optimizer.load_state(bad_state)


def test_planning_refuses_8_bits_without_bitsandbytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    plan_training(CONFIG, TrainConfig(), device="cpu")
    with pytest.raises(MissingPackage, match=r"moment_bits = 8.*bitsandbytes.*\[adam8\]"):
        plan_training(CONFIG, TrainConfig(moment_bits=8), device="cpu")


def test_planning_refuses_8_bits_on_an_apple_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device, "_has_device", lambda name: name == "mps")
    with pytest.raises(SpikemeshError, match=r"not supported on the mps device.*--device cpu"):
        plan_training(CONFIG, TrainConfig(moment_bits=8), device="mps")
