"""Test the compiled fast weights against NumPy (bit for bit) and against torch (including gradients)."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from spikemesh.kernels.spiking.fast_weights import (
    HEAD_DIM,
    HEAD_INPUTS,
    HEAD_STATE_SIZE,
    NUM_KEYS,
    fast_weights_backward,
    fast_weights_forward,
)
from spikemesh.models.spiking.layers.fast_weights import fast_weights, initial_state
from tests.kernels.guards import GuardedArrays
from tests.kernels.implementations import COMPILED, using
from tests.support.reference_kernels.fast_weights import step_fast_weights


def _currents(length: int, batch: int, heads: int, seed: int) -> Tensor:
    random = torch.Generator().manual_seed(seed)
    return torch.randn(length, batch, heads * HEAD_INPUTS, generator=random)


sizes = {
    "length": st.sampled_from([1, 2, 7, 130, 300]),
    "batch": st.integers(1, 3),
    "heads": st.integers(1, 3),
    "prefix_length": st.sampled_from([0, 1, 40]),
    "seed": st.integers(0, 2**32),
}


@pytest.mark.long
@pytest.mark.parametrize("name", COMPILED)
@settings(max_examples=25, deadline=None)
@given(**sizes)
def test_kernels_match_numpy_and_torch(
    name: str, length: int, batch: int, heads: int, prefix_length: int, seed: int
) -> None:
    x = _currents(length, batch, heads, seed)
    initial = _zero_state(batch, heads)
    if prefix_length:
        _, initial = fast_weights(_currents(prefix_length, batch, heads, seed + 1), initial)
    guarded = GuardedArrays()
    y = guarded.allocate((length, batch, heads * HEAD_DIM))
    state = guarded.allocate((batch, heads, HEAD_STATE_SIZE))
    state[:] = initial.numpy()
    random = torch.Generator().manual_seed(seed + 2)
    grad_y, grad_state = (torch.randn(array.shape, generator=random) for array in (y, state))
    grad_initial = guarded.allocate(state.shape)
    grad_x = guarded.allocate((length, batch, heads * HEAD_INPUTS))
    grad_initial[:] = grad_state.numpy()
    with using(name):
        fast_weights_forward(x.numpy(), state, y=y)
        fast_weights_backward(x.numpy(), initial.numpy(), grad_y.numpy(), grad_state=grad_initial, grad_x=grad_x)
    guarded.check()

    stepped = initial.numpy().copy().reshape(-1, HEAD_STATE_SIZE)
    for x_t, outputs in zip(x.numpy(), y, strict=True):
        expected = step_fast_weights(x_t.reshape(-1, HEAD_INPUTS), stepped)
        assert expected.tobytes() == outputs.tobytes()
    assert stepped.tobytes() == state.tobytes()

    torch_x = x.double().requires_grad_()
    torch_initial = initial.double().requires_grad_()
    torch_y, torch_state = fast_weights(torch_x, torch_initial)
    np.testing.assert_allclose(y, torch_y.detach().numpy(), atol=1e-4)
    np.testing.assert_allclose(state, torch_state.detach().numpy(), atol=1e-4)
    torch.autograd.backward([torch_y, torch_state], [grad_y.double(), grad_state.double()])
    assert torch_x.grad is not None and torch_initial.grad is not None
    grad_keys = torch.from_numpy(grad_x).unflatten(2, (heads, HEAD_INPUTS))
    expected_x = torch_x.grad.unflatten(2, (heads, HEAD_INPUTS))
    np.testing.assert_allclose(grad_keys[..., NUM_KEYS:], expected_x[..., NUM_KEYS:], rtol=1e-3, atol=1e-3)
    rows = NUM_KEYS * HEAD_DIM
    np.testing.assert_allclose(grad_initial[..., :rows], torch_initial.grad[..., :rows], rtol=1e-3, atol=1e-3)


@settings(max_examples=25, deadline=None)
@given(**sizes)
def test_gradients_do_not_depend_on_where_a_sequence_is_split(
    length: int, batch: int, heads: int, prefix_length: int, seed: int
) -> None:
    prefix_length += 1
    x = _currents(prefix_length + length, batch, heads, seed)
    random = torch.Generator().manual_seed(seed + 2)
    grad = torch.randn(prefix_length + length, batch, heads * HEAD_DIM, generator=random)
    gradients = []
    whole = [prefix_length + length]
    for parts, dtype in (([prefix_length, length], torch.float32), (whole, torch.float32), (whole, torch.float64)):
        x_arg = x.to(dtype, copy=True).requires_grad_()
        state = _zero_state(batch, heads).to(dtype)
        outputs = []
        for part in x_arg.split(parts):
            y, state = fast_weights(part, state)
            outputs.append(y)
        torch.cat(outputs).backward(grad.to(dtype))
        assert x_arg.grad is not None
        gradients.append(x_arg.grad.numpy())
    np.testing.assert_allclose(gradients[0], gradients[2], rtol=1e-3, atol=1e-3)
    np.testing.assert_allclose(gradients[1], gradients[2], rtol=1e-3, atol=1e-3)


def test_retrieves_the_value_that_followed_a_key() -> None:
    """In a sequence that alternates between two bytes, each byte retrieves the value of the other."""
    random = np.random.default_rng(0)
    keys = random.standard_normal((2, NUM_KEYS), np.float32)
    values = random.standard_normal((2, HEAD_DIM), np.float32)
    state = np.zeros((1, HEAD_STATE_SIZE), np.float32)
    text = [0, 1] * 20
    for byte in text:
        # Each byte's value is written under the keys of the previous byte.
        x_t = np.concatenate([keys[byte], values[byte], [np.float32(-1)]])
        outputs = step_fast_weights(x_t[None], state)
    np.testing.assert_allclose(outputs[0], 2 * values[1 - text[-1]], atol=0.1)


def _zero_state(batch: int, heads: int) -> Tensor:
    return initial_state(torch.zeros(()), batch, heads)


def test_rejects_mismatched_arrays() -> None:
    x = np.zeros((5, 2, HEAD_INPUTS), np.float32)
    y = np.zeros((5, 2, HEAD_DIM), np.float32)
    state = np.zeros((2, 1, HEAD_STATE_SIZE), np.float32)
    fast_weights_forward(x, state, y=y)
    for x_arg, state_arg, out in (
        (x[:4], state, y),
        (x, state[:1], y),
        (x, state[:, :, :-1].copy(), y),
        (x, state, y[:, :, :-1].copy()),
        (np.asfortranarray(x), state, y),
    ):
        with pytest.raises(ValueError):
            fast_weights_forward(x_arg, state_arg, y=out)
        with pytest.raises(ValueError):
            fast_weights_backward(x_arg, state_arg, out, grad_state=state.copy(), grad_x=x.copy())
