"""Tests for converting models to and from flat and dense arrays, and for validating those arrays."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
import torch

from spikemesh.diloco.outer import ParameterVector
from spikemesh.errors import InvalidData
from spikemesh.lm.family import load_module
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.model import ModelConfig, ModelWeights, Role, SpikingLM


def test_tensor_specs_describe_the_flat_vector(model: SpikingLM) -> None:
    specs = [(spec.name, spec.shape, spec.num_coordinates) for spec in model.config.layout.tensor_specs()]
    assert specs == [(name, values.shape, values.numel()) for name, values in sorted(model.named_parameters())]


def test_invalid_flat_vector_is_rejected(model: SpikingLM, config: ModelConfig) -> None:
    theta = ParameterVector(model)[:]
    with_nan = theta.copy()
    with_nan[5] = np.nan
    for invalid in (theta[:0], theta[:-1], theta.astype(np.float64), theta[None], with_nan):
        with pytest.raises(InvalidData):
            load_module(SpikingFamily(config), invalid)
    with pytest.raises(InvalidData):
        load_module(SpikingFamily(config.replace(d_ff=60)), theta)


def test_dense_matrices_are_balanced_and_have_the_density(config: ModelConfig) -> None:
    weights = ModelWeights.from_flat(config, np.ones(config.layout.num_parameters, np.float32))
    dense = weights.to_dense()
    other = ModelWeights(config.replace(shuffle_seed=1), weights.tensors).to_dense()
    for name, matrix in config.layout.matrices.items():
        assert (dense[name].sum(1) == matrix.fan_in).all()
        assert dense[name].mean() == (1 if matrix.role is Role.HEAD else 0.25)
        assert np.array_equal(dense[name], other[name]) == (matrix.role is Role.HEAD)
    assert config.layout.num_synapses == sum(np.count_nonzero(dense[name]) for name in config.layout.matrices)


def test_zero_valued_synapse_is_kept(model: SpikingLM, config: ModelConfig) -> None:
    """Two merged weights can cancel exactly, which leaves a zero inside a block."""
    with torch.no_grad():
        model.get_parameter("blocks.0.w_out.weight")[1, 2, 3] = 0
    weights = model.to_weights()
    restored = ModelWeights.from_dense(config, weights.to_dense())
    assert restored.config == config
    np.testing.assert_equal(restored.tensors, weights.tensors)


def test_invalid_dense_tensors_are_rejected(model: SpikingLM, config: ModelConfig) -> None:
    tensors = model.to_weights().to_dense()
    name = "blocks.1.w_in.weight"
    invalid_cases: list[dict[str, npt.NDArray[Any]]] = [
        {k: v for k, v in tensors.items() if k != name},
        tensors | {"more": tensors[name]},
        tensors | {name: tensors[name].T},
        tensors | {name: tensors[name].astype(np.float64)},
        tensors | {name: np.where(tensors[name] == 0, np.float32(0), np.float32(np.inf))},
        tensors | {name: np.full_like(tensors[name], np.nan)},
    ]
    for index, invalid in enumerate(invalid_cases):
        with pytest.raises(InvalidData):
            ModelWeights.from_dense(config, invalid)
            pytest.fail(f"invalid case {index} was accepted")
