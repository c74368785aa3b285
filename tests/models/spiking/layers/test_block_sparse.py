"""Tests that `BlockSparseLinear` equals its dense matrix in every memory format, and has the promised structure."""

from __future__ import annotations

import doctest

import pytest
import torch
import torch.nn.functional as F
from hypothesis import given, settings
from hypothesis import strategies as st

from spikemesh.models.spiking.layers import BlockSparseLinear, Shuffle, block_sparse
from spikemesh.models.spiking.layers.memory_format import to_feature_major


@settings(deadline=None, max_examples=60)
@given(
    sizes=st.tuples(st.integers(1, 4), st.integers(1, 5), st.integers(1, 5)),
    leading_shape=st.lists(st.integers(1, 3), max_size=4),
    seed=st.none() | st.integers(0, 2**53),
    feature_major=st.booleans(),
)
def test_output_and_gradients_equal_those_of_the_dense_matrix(
    sizes: tuple[int, int, int], leading_shape: list[int], seed: int | None, feature_major: bool
) -> None:
    groups, inputs, outputs = sizes
    layer = BlockSparseLinear(groups * inputs, groups * outputs, groups, seed=seed).double()
    x = torch.randn(*([3, 2] if feature_major else leading_shape), groups * inputs, dtype=torch.float64)
    x = (to_feature_major(x) if feature_major else x).requires_grad_()
    actual = layer(x)
    expected = F.linear(x, layer.to_matrix())
    torch.testing.assert_close(actual, expected)
    grad = torch.randn_like(expected)
    torch.testing.assert_close(*(torch.autograd.grad(y, (x, layer.weight), grad) for y in (actual, expected)))


def test_each_output_group_reads_its_own_shuffled_inputs() -> None:
    mask = BlockSparseLinear(32, 12, 4).to_matrix() != 0
    groups = mask.view(4, 3, 32)
    assert torch.equal(groups, groups[:, :1].expand_as(groups))
    assert groups[:, 0].sum(0).tolist() == [1] * 32 and groups[:, 0].sum(1).tolist() == [8] * 4
    assert not groups[0, 0, :8].all()


def test_shuffle_is_golden_and_depends_on_seed_and_name() -> None:
    """Model files store no permutations, so any change to them would silently ruin every saved model."""
    assert Shuffle(8, seed=1, name="a").permutation.tolist() == [7, 5, 3, 2, 1, 0, 6, 4]
    assert len({(*Shuffle(64, seed=seed, name=name).permutation.tolist(),) for seed in (0, 1) for name in "ab"}) == 4


@pytest.mark.parametrize("assign", [False, True])
def test_state_dict_restores_a_layer_built_on_meta_with_another_seed(assign: bool) -> None:
    source = torch.nn.Sequential(BlockSparseLinear(16, 8, 4, seed=1))
    x = torch.randn(5, 16)
    with torch.device("meta"):
        target = torch.nn.Sequential(BlockSparseLinear(16, 8, 4, seed=2))
    (target if assign else target.to_empty(device="cpu")).load_state_dict(source.state_dict(), assign=assign)
    assert torch.equal(target(x), source(x))


def test_autocast_keeps_float32_weights_and_gradients() -> None:
    layer = BlockSparseLinear(16, 8, 4)
    x = torch.randn(5, 16, requires_grad=True)
    with torch.autocast("cpu", torch.bfloat16):
        y = layer(x)
    y.sum().backward()
    assert y.dtype == torch.bfloat16 and x.grad is not None and x.grad.dtype == torch.float32
    torch.testing.assert_close(y.float(), layer(x), atol=0.05, rtol=0)


def test_wrong_sizes_are_rejected() -> None:
    with pytest.raises(ValueError, match="multiples of num_groups, got 10, 8 and 4"):
        BlockSparseLinear(10, 8, 4)
    with pytest.raises(ValueError, match=r"expected 8 input features, got a tensor \[2, 12\]"):
        BlockSparseLinear(8, 8, 4)(torch.zeros(2, 12))
    with pytest.raises(ValueError, match=r"\[\.\.\., 8\], got \[2, 12\]"):
        Shuffle(8)(torch.zeros(2, 12))


def test_docstring_example() -> None:
    assert doctest.testmod(block_sparse) == (0, 2)
