"""Tests for flattening a model's parameters into one vector."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn

from spikemesh.diloco.outer import ParameterVector
from spikemesh.models.spiking.model import SpikingLM


def test_vector_is_in_name_order_and_row_major(model: SpikingLM) -> None:
    vector = ParameterVector(model)
    parameters = {name: values.detach().numpy().ravel() for name, values in sorted(model.named_parameters())}
    assert [*vector.spans] == [*parameters]
    assert vector[:].dtype == np.float32
    assert np.array_equal(vector[:], np.concatenate([*parameters.values()]))
    for name, span in vector.spans.items():
        assert np.array_equal(vector[span], parameters[name])


def test_copy_sets_every_parameter(model: SpikingLM) -> None:
    weights = np.random.default_rng(0).standard_normal(model.config.layout.num_parameters).astype(np.float32)
    ParameterVector(model).copy_(weights)
    assert np.array_equal(ParameterVector(model)[:], weights)
    with pytest.raises(ValueError, match="coordinates"):
        ParameterVector(model).copy_(weights[:-1])


def test_slice_can_span_tensors_that_are_not_contiguous() -> None:
    model = nn.ParameterDict({"a": torch.zeros(2, 2).T, "b": torch.zeros(2)})
    ParameterVector(model)[2:5] = np.float32([1, 2, 3])
    assert model["a"].tolist() == [[0, 0], [1, 2]]
    assert model["b"].tolist() == [3, 0]
