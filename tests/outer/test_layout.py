"""Tests for flattening a model's parameters into one vector."""

from __future__ import annotations

import numpy as np
import pytest

from spikemesh.models import ModelConfig, SpikingLM, to_dense_tensors
from spikemesh.outer import Layout


def test_layout_is_in_name_order_row_major_and_skips_masked_weights(model: SpikingLM) -> None:
    layout = Layout.from_model(model)
    names = [tensor.name for tensor in layout.tensors]
    assert names == sorted(names) == sorted(name for name, _ in model.named_parameters())
    expected = []
    for tensor in layout.tensors:
        values = model.get_parameter(tensor.name).detach().numpy()
        assert tensor.shape == values.shape
        if tensor.masked:
            values = values[model.get_buffer(tensor.name.replace("weight", "mask")).numpy()]
        expected.append(values.ravel())
        assert tensor.num_coordinates == values.size
    weights = layout.flatten(model)
    assert weights.dtype == np.float32 and layout.num_coordinates == len(weights)
    assert np.array_equal(weights, np.concatenate(expected))


def test_unflatten_inverts_flatten(model: SpikingLM, config: ModelConfig) -> None:
    layout = Layout.from_model(model)
    weights = np.random.default_rng(0).standard_normal(layout.num_coordinates).astype(np.float32)
    layout.unflatten_(model, weights)
    assert np.array_equal(layout.flatten(model), weights)
    dense = to_dense_tensors(model)
    for tensor in layout.tensors:
        assert np.count_nonzero(dense[tensor.name]) == tensor.num_coordinates
    with pytest.raises(ValueError):
        layout.unflatten_(model, weights[:-1])
