"""Tests of the time-major and feature-major formats, and that layers preserve them."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from spikemesh.lm.layers import LIF, BlockSparseLinear, LeakyReadout
from spikemesh.lm.layers.memory_format import is_feature_major, match_format, to_feature_major


def make_activations(seed: int = 0, *shape: int) -> Tensor:
    return torch.randn(*(shape or (6, 3, 5)), generator=torch.Generator().manual_seed(seed))


def test_format_conversion_preserves_values() -> None:
    x = make_activations()
    y = to_feature_major(x)
    assert torch.equal(x, y) and is_feature_major(y) and not is_feature_major(x)
    assert to_feature_major(y).data_ptr() == y.data_ptr(), "a feature-major tensor must not be copied"
    assert is_feature_major(match_format(x, y)) and match_format(y, x).is_contiguous()
    assert match_format(y, y).data_ptr() == y.data_ptr()


@pytest.mark.parametrize(
    "shape", [(1, 1, 1), (1, 3, 1), (4, 1, 1), (1, 3, 5), (4, 1, 5), (4, 3, 1), (0, 3, 5), (4, 0, 5)]
)
def test_dimensions_of_size_zero_and_one(shape: tuple[int, ...]) -> None:
    x = make_activations(1, *shape)
    assert torch.equal(to_feature_major(x), x)
    neurons = LIF(shape[2], beta=0.5, surrogate_slope=1.0)
    for currents in (x, to_feature_major(x)):
        spikes, v = neurons(currents, neurons.initial_state(shape[1]))
        (spikes.sum() + v.sum()).backward()
        assert spikes.shape == x.shape and v.shape == x.shape[1:]


def test_layers_preserve_feature_major_format() -> None:
    x = to_feature_major(make_activations(2, 7, 4, 12)).requires_grad_()
    neurons = LIF(12, beta=0.5, surrogate_slope=1.0)
    readout = LeakyReadout(12, beta=0.5)
    spikes, _ = neurons(x, neurons.initial_state(4))
    currents = BlockSparseLinear(12, 12, 3)(spikes)
    y, _ = readout(currents, readout.initial_state(4))
    assert all(is_feature_major(values) for values in (spikes, currents, y))
    y.sum().backward()
    assert x.grad is not None and is_feature_major(x.grad)
