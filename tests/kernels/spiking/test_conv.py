"""Test the compiled causal convolution against `torch.conv1d` in double precision, on every instruction set."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.kernels.spiking.conv import conv_backward, conv_forward
from tests.kernels.guards import Floats, GuardedArrays
from tests.kernels.implementations import COMPILED, using


def draw_inputs(channels: int, length: int, batch: int, taps: int) -> list[Floats]:
    """Return the input, the weights and the gradient of the output."""
    rng = np.random.default_rng([channels, length, batch, taps])
    shapes = (channels, taps - 1 + length, batch), (channels, taps), (channels, length, batch)
    return [rng.standard_normal(shape, np.float32) for shape in shapes]


def run_kernels(x: Floats, weight: Floats, grad_y: Floats, num_threads: int = 1) -> list[Floats]:
    """Return the output and the gradients of `x` and `weight`, and check for stray writes."""
    guarded = GuardedArrays()
    y, grad_x, grad_weight = (guarded.allocate(like.shape) for like in (grad_y, x, weight))
    conv_forward(x, weight, y=y, num_threads=num_threads)
    conv_backward(x, weight, grad_y, grad_x=grad_x, grad_weight=grad_weight, num_threads=num_threads)
    guarded.check()
    return [y, grad_x, grad_weight]


@pytest.mark.parametrize("name", COMPILED)
@given(
    channels=st.integers(1, 4),
    length=st.integers(1, 18),
    batch=st.sampled_from([1, 2, 3, 8, 17]),
    taps=st.sampled_from([1, 2, 4, 32]),
)
def test_kernels_match_torch(name: str, channels: int, length: int, batch: int, taps: int) -> None:
    inputs = draw_inputs(channels, length, batch, taps)
    with using(name):
        results = run_kernels(*inputs)

    x, weight, grad_y = (torch.from_numpy(array).double().requires_grad_() for array in inputs)
    y = torch.conv1d(x.permute(2, 0, 1), weight.flip(1).unsqueeze(1), groups=channels).permute(1, 2, 0)
    expected = [y.detach(), *torch.autograd.grad(y, (x, weight), grad_y)]
    for actual, expected_part in zip(results, expected, strict=True):
        np.testing.assert_allclose(actual, expected_part.numpy(), rtol=1e-5, atol=1e-4)


def test_results_do_not_depend_on_thread_count() -> None:
    inputs = draw_inputs(channels=7, length=2500, batch=64, taps=3)  # This is large enough for two threads.
    np.testing.assert_equal(run_kernels(*inputs, num_threads=2), run_kernels(*inputs, num_threads=1))


def test_rejects_mismatched_arrays() -> None:
    x, weight, y = draw_inputs(channels=3, length=5, batch=2, taps=4)
    for x_arg, weight_arg, y_arg in (
        (x[:2], weight, y),
        (x, weight[:2], y),
        (x, weight[:, :3].copy(), y),
        (x, weight[:, :0], y),
        (x, weight, y[:, :4].copy()),
        (np.asfortranarray(x), weight, y),
    ):
        with pytest.raises(ValueError):
            conv_forward(x_arg, weight_arg, y=y_arg)
        with pytest.raises(ValueError):
            conv_backward(x_arg, weight_arg, y_arg, grad_x=x_arg.copy(), grad_weight=weight_arg.copy())
    with pytest.raises(ValueError):
        conv_backward(x, weight, y, grad_x=x[:2].copy(), grad_weight=weight.copy())
    with pytest.raises(ValueError):
        conv_backward(x, weight, y, grad_x=x.copy(), grad_weight=weight[:2].copy())
