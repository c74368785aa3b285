"""Tests that a grown model predicts what the old one did, and that all of its parts learn."""

from __future__ import annotations

import tracemalloc
from itertools import combinations
from typing import Any

import numpy as np
import pytest
import torch

from spikemesh.lm.presets import load_preset
from spikemesh.lm.tokenizer import Tokens
from spikemesh.lm.train import DeviceModel, DevicePlan, TrainConfig, TrainingStep
from spikemesh.lm.train.step import Batch
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.model import ModelConfig, ModelWeights, SpikingLM, initialize, record_spike_rates
from spikemesh.models.spiking.model.growth import can_grow, find_closest_shape, iter_grown_tensors
from tests.models.spiking.model.conftest import FULL_CONFIG, VARIANTS, perturb

SMALL = ModelConfig(d_model=16, d_ff=24, d_memory=8, num_layers=1, density=1.0)


def grow(model: SpikingLM, **shape: Any) -> SpikingLM:
    config = model.config.replace(density=1.0, **shape)
    assert can_grow(model.config, config)
    return SpikingLM.from_weights(ModelWeights(config, dict(iter_grown_tensors(model.to_weights(), config))))


def train(model: SpikingLM, tokens: Tokens, optimizer: str) -> None:
    """Take a few steps. "signs" keeps only the signs of AdamW's changes in each round, as a guest's update does."""
    config = TrainConfig(optimizer="muon" if optimizer == "muon" else "adamw", lr_base_fan_in=16, warmup_steps=1)
    step = TrainingStep(DeviceModel(SpikingFamily(model.config), model, DevicePlan(micro_batch=4)), config)
    for round_tokens in torch.from_numpy(tokens[:, :48]).split(8):
        starts = [values.detach().clone() for values in model.parameters()]
        for batch in round_tokens.split(4):
            step.run(Batch(batch), lr=0.01)
        if optimizer == "signs":
            for values, start in zip(model.parameters(), starts, strict=True):
                change = values.data - start
                values.data.copy_(start + change.sign() * change.abs().mean())


@pytest.mark.parametrize("name", VARIANTS)
def test_a_grown_model_has_the_same_logits(name: str, tokens: Tokens) -> None:
    old = perturb(initialize(VARIANTS[name], tokens[:4], seed=0))
    config = old.config
    shapes = (
        {"num_layers": 5},
        {"d_ff": 2 * config.d_ff},
        {"d_model": 2 * config.d_model, "d_ff": 3 * config.d_ff, "d_memory": 4 * config.d_memory, "num_layers": 3},
    )
    inputs = torch.from_numpy(tokens[:16, :12])
    expected, _ = old(inputs)
    for shape in shapes:
        logits, _ = grow(old, **shape)(inputs)
        # Rounding rarely moves a potential across a threshold, which changes the rest of that sequence.
        is_same = (logits - expected).abs().amax((1, 2)) < 1e-3
        assert is_same.float().mean() > 0.75, shape


def test_new_blocks_are_spread_out_and_fire_like_trained_ones(tokens: Tokens) -> None:
    old = perturb(initialize(FULL_CONFIG, tokens[:4], seed=0))
    new = grow(old, num_layers=5)
    assert [bool(block.w_out.weight.any()) for block in new.blocks] == [False, False, True, False, True]
    with record_spike_rates(old) as old_rates, record_spike_rates(new) as new_rates:
        old(torch.from_numpy(tokens[:4]))
        new(torch.from_numpy(tokens[:4]))
    for index, source in enumerate([0, 0, 0, 1, 1]):
        for population in ("input", "hidden"):
            expected = old_rates[f"blocks.{source}.{population}"]
            assert new_rates[f"blocks.{index}.{population}"] == pytest.approx(expected, abs=0.005)


@pytest.mark.parametrize("optimizer", ["adamw", "muon", "signs"])
@pytest.mark.parametrize("width", ["d_model", "d_ff", "d_memory"])
def test_all_parts_learn_and_copies_part(width: str, optimizer: str, tokens: Tokens) -> None:
    old = perturb(initialize(SMALL, tokens[:4], seed=0))
    old.blocks[0].w_out.weight.data.zero_()  # The hardest case: a block that is itself new, and has nothing to share.
    model = grow(old, num_layers=3, **{width: 2 * getattr(SMALL, width)})
    before = model.to_weights().to_dense()
    train(model, tokens, optimizer)
    changes = {name: values - before[name] for name, values in model.to_weights().to_dense().items()}
    assert [name for name, change in changes.items() if not change.any()] == []

    # These tensors have a row for each copied neuron, and start with equal rows for the copies of one.
    if width == "d_model":
        pairs = [np.split(change, 2) for name, change in changes.items() if name.endswith("conv.weight")]
        pairs.append(np.split(changes["embedding.weight"].T, 2))
    else:
        matrix = "w_in" if width == "d_ff" else "w_memory"
        pairs = [np.split(changes[f"blocks.{index}.{matrix}.weight"], 4)[:2] for index in range(3)]
    for first, second in pairs:
        assert np.linalg.norm(first - second) > 0.3 * np.linalg.norm(first)


@pytest.mark.parametrize("optimizer", ["adamw", "muon", "signs"])
def test_copies_of_one_block_part(optimizer: str, tokens: Tokens) -> None:
    model = grow(perturb(initialize(SMALL, tokens[:4], seed=0)), num_layers=3)
    before = model.to_weights().to_dense()
    train(model, tokens, optimizer)
    after = model.to_weights().to_dense()
    for matrix in ("w_in", "w_memory", "w_out"):
        first, second = (after[name] - before[name] for name in (f"blocks.{index}.{matrix}.weight" for index in (0, 1)))
        assert np.linalg.norm(first - second) > 0.1 * np.linalg.norm(first), matrix


def test_memory_does_not_grow_with_the_blocks(tokens: Tokens) -> None:
    weights = initialize(SMALL, tokens[:4], seed=0).to_weights()
    config = SMALL.replace(d_model=256, d_ff=384, d_memory=128, num_layers=32)
    tracemalloc.start()
    try:
        num_bytes = sum(values.nbytes for _, values in iter_grown_tensors(weights, config))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert num_bytes == 4 * config.layout.num_parameters and peak_bytes < num_bytes / 5


@pytest.mark.parametrize(
    "shape",
    [{"d_model": 24}, {"d_ff": 32}, {"d_memory": 0}, {"num_layers": 1}, {"embedding_divisor": 1}, {"density": 0.25}],
)
def test_an_impossible_shape_has_a_closest_possible_one(shape: dict[str, Any]) -> None:
    wanted = FULL_CONFIG.replace(**{"density": 1.0, "num_layers": 3, **shape})
    assert not can_grow(FULL_CONFIG, wanted)
    assert can_grow(FULL_CONFIG, wanted.replace(**find_closest_shape(FULL_CONFIG, wanted)))


def test_a_model_cannot_gain_a_memory() -> None:
    assert not can_grow(SMALL.replace(d_memory=0), SMALL)


def test_the_largest_dense_presets_grow_into_each_other() -> None:
    configs = [load_preset(name).model for name in ("dense-85m", "dense-350m", "dense-1b")]
    for small, large in combinations(configs, 2):
        assert can_grow(small, large) and small.vocab_size == large.vocab_size
        assert not can_grow(large, small)
