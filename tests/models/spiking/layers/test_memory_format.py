"""Tests of the time-major and feature-major formats, and that layers preserve them."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from spikemesh.models.spiking.layers import LIF, BlockSparseLinear
from spikemesh.models.spiking.layers.conv import CausalConv
from spikemesh.models.spiking.layers.memory_format import (
    concat_features,
    is_feature_major,
    match_format,
    split_features,
    to_feature_major,
)
from spikemesh.models.spiking.layers.norm import rms_norm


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
    x = to_feature_major(make_activations(2, 7, 4, 12))
    neurons = LIF(12, beta=0.5, surrogate_slope=1.0)
    conv = CausalConv(12, 3)
    mixed, _ = conv(x, conv.initial_state(4))
    spikes, _ = neurons(mixed, neurons.initial_state(4))
    currents = BlockSparseLinear(12, 12, 3)(spikes)
    y = rms_norm(currents)
    assert all(is_feature_major(values) for values in (mixed, spikes, currents, y))
    # `grad` would not tell, because autograd gives it the format of its tensor.
    gradients = torch.autograd.grad(y, (mixed, spikes, currents), torch.ones_like(y))
    assert all(is_feature_major(gradient) for gradient in gradients)


@pytest.mark.parametrize("feature_major", [False, True])
def test_split_and_concat_match_torch_and_preserve_the_format(feature_major: bool) -> None:
    convert = to_feature_major if feature_major else torch.clone
    x = convert(make_activations(3, 6, 3, 8)).requires_grad_()
    first, second = split_features(x, 2)
    assert torch.equal(first, x[:, :, :4]) and torch.equal(second, x[:, :, 4:])
    swapped = concat_features(second, first)
    assert torch.equal(swapped, x.roll(4, 2))

    grad = convert(make_activations(4, 6, 3, 8))
    (grad_x,) = torch.autograd.grad(swapped, x, grad)
    assert torch.equal(grad_x, grad.roll(4, 2))
    assert is_feature_major(swapped) == is_feature_major(grad_x) == feature_major


def test_concat_of_mixed_formats_has_the_format_of_the_first() -> None:
    time_major = make_activations(5, 6, 3, 4)
    feature_major = to_feature_major(make_activations(6, 6, 3, 2))
    for first, second in ((time_major, feature_major), (feature_major, time_major)):
        joined = concat_features(first, second)
        assert torch.equal(joined, torch.cat([first, second], 2))
        assert is_feature_major(joined) == is_feature_major(first)
