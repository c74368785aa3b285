"""Tests of `ModelConfig`: validation, and the settings that turn components off."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import pytest
import torch
from rich.pretty import pretty_repr

from spikemesh.errors import InvalidData
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import TrainConfig
from spikemesh.lm.train.step import Batch, TrainingStep
from spikemesh.models.spiking.model import ModelConfig, initialize
from tests.lm.train.reference import on_device
from tests.models.spiking.model.conftest import FULL_CONFIG, LIF_CONFIG


def test_pure_lif_network_learns(tokens: npt.NDArray[np.int64]) -> None:
    """Only the matrices that lead to spiking neurons learn, so the gradient must pass through the spikes."""
    model = initialize(LIF_CONFIG.replace(num_layers=1), tokens, seed=3)
    modules = {name.rpartition(".")[0] for name, _ in model.named_parameters()}
    block = {f"blocks.0.{name}" for name in ("conv", "input", "w_in", "hidden", "w_out")}
    assert modules == {"embedding", *block, "head.conv", "head.input", "head.w_out"}

    for name, parameter in model.named_parameters():
        parameter.requires_grad_(name.endswith("w_in.weight"))
    train_config = TrainConfig()
    step = TrainingStep(on_device(model), train_config)
    sequences = torch.from_numpy(tokens[:8])
    losses = [step.run(Batch(sequences), 0.03).loss for _ in range(20)]
    assert losses[-1] < losses[0] - 0.02
    model.requires_grad_(True)
    losses = [step.run(Batch(sequences), 0.03).loss for _ in range(20)]
    assert losses[-1] < losses[0] - 1.5


def test_config_is_displayed_without_its_merges() -> None:
    for text in (repr(FULL_CONFIG), str(FULL_CONFIG), pretty_repr(FULL_CONFIG)):
        assert FULL_CONFIG.merges[:20] not in text
        assert str(len(FULL_CONFIG.tokenizer)) in text and "d_model=48" in text


@pytest.mark.parametrize(
    "values",
    [
        {"d_model": 1 << 40},
        {"d_model": 0},
        {"d_model": 64.0},
        {"d_model": True},
        {"d_ff": 1 << 16, "d_model": 1 << 14, "num_layers": 64},
        {"density": float("nan")},
        {"density": "0.25"},
        {"colour": 1},
        {"vocab_size": 256},
        {"vocab_size": 65_537},
        {"vocab_size": 257, "merges": "YQBiAA=="},
        {"vocab_size": 258, "merges": 7},
        {"embedding_divisor": 0},
        {"embedding_divisor": 3},
        {"d_memory": -4},
        {"max_event": 0},
        {"max_event": 128},
        {"gate": 1},
    ],
    ids=str,
)
def test_invalid_config_is_rejected(values: dict[str, object]) -> None:
    with pytest.raises(InvalidData):
        ModelConfig.from_dict(values)


def test_only_trainable_parameters_count_toward_the_size_limit() -> None:
    with pytest.raises(ValueError, match=r"has \d+ parameters, more than"):
        load_preset("sparse-10b", {"model.density": 0.25})


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"density": 0.07}, "density must be one of"),
        ({"d_ff": 66}, "multiples of 4"),
        ({"d_memory": 6}, "multiples of 4"),
    ],
)
def test_sizes_that_do_not_split_into_groups_are_rejected(changes: dict[str, float], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        FULL_CONFIG.replace(**changes)
