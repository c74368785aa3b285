"""Test the gated recurrence's kernels and its layer against a closed form in double precision.

Shapes: L tokens, B batch, N channels.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from spikemesh.kernels.spiking.recurrence import recurrence_backward, recurrence_forward
from spikemesh.models.spiking.layers import compiled
from spikemesh.models.spiking.layers.memory_format import is_feature_major, to_feature_major, to_time_major
from spikemesh.models.spiking.layers.recurrence import gated_recurrence
from tests.kernels.guards import Floats, GuardedArrays
from tests.kernels.implementations import COMPILED, using


def compute_closed_form(x: Tensor, keep: Tensor, state: Tensor) -> Tensor:
    """Add up what each earlier token wrote, times all gates since then. Time is the first axis."""
    retained = keep.cumprod(0)
    return retained * (state + ((1 - keep) * x / retained).cumsum(0))


def draw_inputs(channels: int, length: int, batch: int) -> list[Floats]:
    """Return `x`, `keep`, the state and the gradient of the output."""
    rng = np.random.default_rng([channels, length, batch])
    x, grad_y = rng.standard_normal((2, channels, length, batch), np.float32)
    keep = rng.uniform(0.001, 1, x.shape).astype(np.float32)
    return [x, keep, rng.standard_normal((channels, batch), np.float32), grad_y]


def run_kernels(x: Floats, keep: Floats, state: Floats, grad_y: Floats, num_threads: int = 1) -> list[Floats]:
    """Return the output and the gradients of the three inputs, and check for stray writes."""
    guarded = GuardedArrays()
    y, grad_x, grad_keep, grad_state = (guarded.allocate(like.shape) for like in (x, x, keep, state))
    recurrence_forward(x, keep, state, y=y, num_threads=num_threads)
    recurrence_backward(
        x, keep, state, y, grad_y, grad_x=grad_x, grad_keep=grad_keep, grad_state=grad_state, num_threads=num_threads
    )
    guarded.check()
    return [y, grad_x, grad_keep, grad_state]


@pytest.mark.parametrize("name", COMPILED)
@given(channels=st.integers(1, 3), length=st.integers(1, 40), batch=st.sampled_from([1, 2, 3, 4, 8, 17, 47]))
def test_kernels_match_the_closed_form(name: str, channels: int, length: int, batch: int) -> None:
    inputs = draw_inputs(channels, length, batch)
    with using(name):
        results = run_kernels(*inputs)

    x, keep, state, grad_y = (torch.from_numpy(array).double().requires_grad_() for array in inputs)
    y = compute_closed_form(x.transpose(0, 1), keep.transpose(0, 1), state).transpose(0, 1)
    expected = [y.detach(), *torch.autograd.grad(y, (x, keep, state), grad_y)]
    for actual, expected_part in zip(results, expected, strict=True):
        np.testing.assert_allclose(actual, expected_part.numpy(), rtol=1e-5, atol=1e-5)


def test_results_do_not_depend_on_thread_count() -> None:
    inputs = draw_inputs(channels=7, length=2500, batch=64)  # This is large enough for two threads.
    np.testing.assert_equal(run_kernels(*inputs, num_threads=2), run_kernels(*inputs, num_threads=1))


@pytest.mark.parametrize("spoil", [lambda array: array[1:], np.asfortranarray], ids=["short", "transposed"])
def test_every_array_is_checked(spoil: Callable[[Floats], Floats]) -> None:
    x, keep, state, y = draw_inputs(channels=3, length=5, batch=2)
    forward = {"x": x, "keep": keep, "state": state, "y": y}
    backward = forward | {f"grad_{name}": array.copy() for name, array in forward.items()}
    for kernel, arrays in ((recurrence_forward, forward), (recurrence_backward, backward)):
        kernel(**arrays)
        for name, array in arrays.items():
            with pytest.raises(ValueError):
                kernel(**arrays | {name: spoil(array)})


@pytest.mark.parametrize("kernel_devices", [("cpu",), ()], ids=["kernel", "torch"])
@pytest.mark.parametrize("to_format", [to_feature_major, to_time_major])
@pytest.mark.parametrize("lengths", [[12], [1, 7, 1, 3]], ids=["whole", "chunks"])
def test_layer_matches_the_closed_form(
    kernel_devices: tuple[str, ...],
    to_format: Callable[[Tensor], Tensor],
    lengths: list[int],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(compiled, "KERNEL_DEVICES", kernel_devices)
    generator = torch.Generator().manual_seed(0)
    shapes = (12, 3, 10), (5,), (3, 5), (12, 3, 5)
    inputs, bias, initial, grad_y = (torch.randn(shape, generator=generator, requires_grad=True) for shape in shapes)

    state = initial
    outputs = []
    for chunk in inputs.split(lengths):
        y, state = gated_recurrence(to_format(chunk), bias, state)
        outputs.append(y)
    actual = torch.cat(outputs)

    x, gate = inputs.double().chunk(2, 2)
    expected = compute_closed_form(x, torch.sigmoid(gate + bias), initial).float()
    torch.testing.assert_close((actual, state), (expected, expected[-1]))
    leaves = inputs, bias, initial
    expected_gradients = torch.autograd.grad(expected, leaves, grad_y)
    torch.testing.assert_close(torch.autograd.grad(actual, leaves, grad_y), expected_gradients)


def test_output_needs_no_transpose_and_the_state_does_not_hold_it() -> None:
    y, state = gated_recurrence(to_feature_major(torch.ones(12, 3, 10)), torch.zeros(5), torch.zeros(3, 5))
    assert is_feature_major(y)
    assert state.untyped_storage().nbytes() == state.nbytes


def test_state_stays_within_its_inputs_in_a_long_text() -> None:
    """The outermost biases round the gates to exactly 0 and 1."""
    bias = torch.tensor([-1e4, -5, 0, 5, 10, 16, 1e4])
    inputs = torch.rand(20_000, 2, 2 * len(bias), generator=torch.Generator().manual_seed(0), requires_grad=True)
    y, _ = gated_recurrence(inputs, bias, torch.ones(2, len(bias)))
    assert y.min() >= 0 and y.max() <= 1
    (gradient,) = torch.autograd.grad(y.sum(), inputs)
    assert gradient.isfinite().all()
