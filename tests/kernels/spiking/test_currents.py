"""Test the compiled input currents against torch. The forward pass is bit-identical, and the gradients are close."""

from __future__ import annotations

from unittest import mock

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.kernels import currents_backward, currents_forward
from spikemesh.lm.model import SpikingLM
from tests.kernels.guards import GuardedArrays
from tests.kernels.implementations import COMPILED, using
from tests.lm.model.conftest import LIF_CONFIG


@pytest.mark.parametrize("name", COMPILED)
@given(
    length=st.integers(0, 40),
    batch=st.integers(1, 9),
    width=st.one_of(st.integers(1, 20), st.sampled_from([31, 32, 48])),
    delays=st.integers(1, 5),
    seed=st.integers(0, 2**32),
    num_threads=st.integers(1, 3),
)
def test_currents_match_the_torch_model(
    name: str, length: int, batch: int, width: int, delays: int, seed: int, num_threads: int
) -> None:
    random = torch.Generator().manual_seed(seed)
    model = SpikingLM(LIF_CONFIG.replace(d_model=width, d_ff=1, density=1.0, conv_size=delays))
    with torch.no_grad():
        model.embedding.normal_(generator=random)
        model.delay_mix.normal_(generator=random)
    tokens = torch.randint(0, 256, (length, batch), generator=random)
    prefix = torch.randint(-1, 2, (delays - 1, batch), generator=random)
    with mock.patch("spikemesh.lm.layers.compiled.KERNEL_DEVICES", ()):
        expected, _ = model.embed(tokens, prefix)
    grad_u = torch.randn(expected.shape, generator=random)
    expected.backward(grad_u)

    guarded, history = GuardedArrays(), torch.cat([prefix, tokens]).numpy()
    u, grad_embedding = guarded.allocate((width, length, batch)), guarded.allocate((256, width))
    grad_mix = guarded.allocate((delays, width))
    embedding, mix = model.embedding.detach().numpy(), model.delay_mix.detach().numpy()
    with using(name):
        currents_forward(history, embedding, mix, u=u, num_threads=num_threads)
        currents_backward(
            history,
            embedding,
            mix,
            np.ascontiguousarray(grad_u.permute(2, 0, 1).numpy()),
            grad_embedding=grad_embedding,
            grad_mix=grad_mix,
            num_threads=num_threads,
        )
    guarded.check()
    assert np.array_equal(u, expected.detach().permute(2, 0, 1).numpy())
    assert model.embedding.grad is not None and model.delay_mix.grad is not None
    np.testing.assert_allclose(grad_embedding, model.embedding.grad.numpy(), rtol=1e-4, atol=1e-4)
    np.testing.assert_allclose(grad_mix, model.delay_mix.grad.numpy(), rtol=1e-4, atol=1e-3)


def test_rejects_mismatched_arrays() -> None:
    history, embedding, mix = np.zeros((5, 2), np.int64), np.zeros((7, 3), np.float32), np.zeros((2, 3), np.float32)
    u = np.zeros((3, 4, 2), np.float32)
    currents_forward(history, embedding, mix, u=u)
    for arrays, out in (
        ((history + 7, embedding, mix), u),
        ((history, embedding[:, :2].copy(), mix), u),
        ((history, embedding, mix), u[:2]),
        ((history[:0], embedding, mix), u),
        ((history, embedding, mix[:, :0].copy()), u),
        ((history[:, :0].copy(), embedding, mix), u),
        ((history, embedding.T.copy().T, mix), u),
    ):
        with pytest.raises(ValueError):
            currents_forward(*arrays, u=out)
