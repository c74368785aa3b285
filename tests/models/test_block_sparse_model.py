"""Tests that a block-sparse model is the masked model with the same matrices, and that it is initialized like one."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import pytest
import torch

from spikemesh.models import SpikingLM, initialize, measure_spike_rates, model_from_dense_tensors, to_dense_tensors
from spikemesh.models.graph import READOUT
from spikemesh.models.weights import compact_tensor
from spikemesh.outer import Layout
from spikemesh.run.config.presets import load_preset
from spikemesh.train.step import next_byte_loss
from tests.models.conftest import BLOCK_CONFIG


@pytest.fixture
def model(tokens: npt.NDArray[np.int64]) -> SpikingLM:
    return initialize(BLOCK_CONFIG, tokens, seed=3)


@pytest.mark.parametrize("sparse", [False, True])
def test_loss_and_gradients_equal_those_of_the_masked_model(
    model: SpikingLM, tokens: npt.NDArray[np.int64], sparse: bool
) -> None:
    masked = model_from_dense_tensors(BLOCK_CONFIG.replace(block_sparse=False), to_dense_tensors(model))
    model = model.to_sparse() if sparse else model
    losses = [next_byte_loss(m, torch.from_numpy(tokens[:4, :32])) for m in (model, masked)]
    torch.testing.assert_close(*losses)
    sum(losses).backward()
    for name in model.graph.projections:
        expected = compact_tensor(model.graph, name, masked.get_parameter(name).grad.numpy())
        np.testing.assert_allclose(model.get_parameter(name).grad, expected, atol=1e-6)


def test_initialization_calibrates_the_matrices_that_the_model_uses(
    model: SpikingLM, tokens: npt.NDArray[np.int64]
) -> None:
    """With binary spikes, calibration is exact, so weights in the wrong block or order would miss the rate."""
    binary = initialize(BLOCK_CONFIG.replace(bursts=False), tokens, seed=3)
    rates = measure_spike_rates(binary, torch.from_numpy(tokens))
    del rates["blocks.0.stream"]  # It reads no projection, and its inputs have many ties.
    assert [*rates.values()] == pytest.approx([BLOCK_CONFIG.target_rate] * len(rates), abs=0.003)
    layout = Layout.from_model(model)
    assert layout.tensors == model.graph.tensor_specs() and layout.num_coordinates == model.graph.num_parameters


def test_heads_and_letters_are_grouped_as_documented() -> None:
    graph = load_preset("1b").model.graph
    for projection in graph.projections.values():
        rows = graph.get_block_indices(projection).rows
        if projection.target == READOUT:
            assert np.isin(rows, [*b"abcdefghijklmnopqrstuvwxyz"]).any(axis=1).all()
        elif projection.name.endswith("w_memory"):
            assert rows.shape[1] % 97 == 0


def test_1b_has_the_promised_size() -> None:
    graph = load_preset("1b").model.graph
    assert graph.num_weights == pytest.approx(1.088e9, rel=0.005) and graph.num_layers == 7
    assert 1 - graph.num_parameters / graph.num_weights == pytest.approx(0.93, abs=0.006)


def test_10b_has_the_promised_size() -> None:
    graph = load_preset("10b").model.graph
    assert graph.num_weights == pytest.approx(1e10, rel=0.01)
    assert 1 - graph.num_parameters / graph.num_weights == pytest.approx(0.93, abs=0.006)


@pytest.mark.parametrize("overrides", [{"model.block_sparse": False}, {"model.density": 0.25}])
def test_only_stored_weights_count_toward_the_size_limit(overrides: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=r"stores \d+ weights, more than"):
        load_preset("10b", overrides)


@pytest.mark.parametrize("name", ["base", "140m", "618m", "1b", "10b"])
def test_large_presets_are_block_sparse_and_treat_all_bytes_alike(name: str) -> None:
    graph = load_preset(name).model.graph
    assert graph.is_block_sparse and not graph.rare_bytes


@pytest.mark.parametrize(
    ("changes", "message"), [({"density": 0.07}, "one of the densities"), ({"d_ff": 66}, "multiples of 4")]
)
def test_sizes_that_do_not_split_into_groups_are_rejected(changes: dict[str, float], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        BLOCK_CONFIG.replace(**changes)
