"""Tests of `CausalConv`. It runs the compiled kernel in float32, and plain torch in float64."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from spikemesh.models.spiking.layers.conv import CausalConv
from spikemesh.models.spiking.layers.memory_format import to_feature_major

LENGTH = 11
BATCH = 3
CHANNELS = 5


def draw(*shape: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(sum(shape)))


def run_in_parts(num_taps: int, dtype: torch.dtype, lengths: list[int], feature_major: bool = False) -> list[Tensor]:
    """Return the output, the final state, and the gradients of the input, the first state and the weights."""
    conv = CausalConv(CHANNELS, num_taps).to(dtype)
    conv.load_state_dict({"weight": draw(CHANNELS, num_taps)})
    x = draw(LENGTH, BATCH, CHANNELS).to(dtype).requires_grad_()
    first_state = draw(BATCH, num_taps - 1, CHANNELS).to(dtype).requires_grad_()
    state = first_state
    outputs = []
    for part in x.split(lengths):  # type: ignore[no-untyped-call]
        y, state = conv(to_feature_major(part) if feature_major else part, state)
        outputs.append(y)
    y = torch.cat(outputs)
    loss = y.sin().sum() + state.sin().sum()
    return [y, state, *torch.autograd.grad(loss, (x, first_state, conv.weight))]


@pytest.mark.parametrize("feature_major", [False, True])
@pytest.mark.parametrize("lengths", [[LENGTH], [1, 2, 7, 1]], ids=["whole", "parts"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("num_taps", [1, 4, 16])
def test_results_do_not_depend_on_the_implementation_or_on_splits(
    num_taps: int, dtype: torch.dtype, lengths: list[int], feature_major: bool
) -> None:
    actual = run_in_parts(num_taps, dtype, lengths, feature_major)
    expected = run_in_parts(num_taps, torch.float64, [LENGTH])
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-4, check_dtype=False)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_state_does_not_keep_the_sequence_in_memory(dtype: torch.dtype) -> None:
    _, state, *_ = run_in_parts(4, dtype, [LENGTH])
    assert state.untyped_storage().nbytes() == state.nbytes
