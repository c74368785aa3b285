"""Test the logits and gradients of the compiled copy head against the torch module in double precision."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from spikemesh.kernels.spiking.copy_head import copy_head_backward, copy_head_forward
from spikemesh.lm.layers import copy_head
from spikemesh.lm.layers.copy_head import COPY_GAIN_SCALE, CopyHead
from tests.kernels.guards import GuardedArrays
from tests.kernels.implementations import COMPILED, using


@pytest.mark.parametrize("name", COMPILED)
@settings(max_examples=30)
@given(
    length=st.integers(1, 80),
    prefix_length=st.integers(0, 60),
    num_padding=st.integers(0, 20),
    batch=st.integers(1, 3),
    max_match=st.sampled_from([1, 2, 7, 255]),
    span=st.sampled_from([1, 5, 8, 33, 4096]),
    num_letters=st.sampled_from([1, 2, 5]),
    seed=st.integers(0, 2**32),
)
def test_kernels_match_the_torch_module(
    name: str,
    length: int,
    prefix_length: int,
    num_padding: int,
    batch: int,
    max_match: int,
    span: int,
    num_letters: int,
    seed: int,
) -> None:
    random = torch.Generator().manual_seed(seed)
    module = CopyHead(max_match).double()
    with torch.no_grad():
        module.decay_logit.uniform_(1.0, 6.0, generator=random)
        for values in (module.match_logit, module.prior, module.gain):
            values.normal_(generator=random)
    tokens = torch.randint(97, 97 + num_letters, (prefix_length + length, batch), generator=random)
    tokens[: min(prefix_length, num_padding)] = -1
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(copy_head, "COPY_WINDOW", span)
        expected = module(tokens, length)
    grad = torch.randn(expected.shape, generator=random)
    expected.backward(grad)

    distances = torch.arange(1, span + 1)
    weight = torch.exp(module.match_logit)
    decay = torch.sigmoid(module.decay_logit) ** distances
    parameters = [np.pad(weight.detach().float().numpy(), (1, 0)), decay.detach().float().numpy()]
    prior = torch.exp(module.prior).item()
    gain = COPY_GAIN_SCALE * module.gain.item()
    guarded = GuardedArrays()
    logits = guarded.allocate((length, batch, 256))
    with using(name):
        copy_head_forward(tokens.numpy(), *parameters, prior, gain, logits=logits)
        grads = copy_head_backward(tokens.numpy(), *parameters, prior, gain, grad.float().numpy())
    guarded.check()
    np.testing.assert_allclose(logits, expected.detach().numpy(), rtol=1e-4, atol=1e-5)
    by_decay = (grads[1] * distances.numpy() * parameters[1]).sum() * (1 - torch.sigmoid(module.decay_logit).item())
    actual = [grads[0][1:] * parameters[0][1:], by_decay, grads[2][0] * prior, grads[2][1] * COPY_GAIN_SCALE]
    for gradient, parameter in zip(
        actual, (module.match_logit, module.decay_logit, module.prior, module.gain), strict=True
    ):
        assert parameter.grad is not None
        np.testing.assert_allclose(np.atleast_1d(gradient), parameter.grad.numpy(), rtol=1e-3, atol=2e-3)


def test_rejects_mismatched_arrays() -> None:
    tokens = np.zeros((5, 2), np.int64)
    weight = np.ones(4, np.float32)
    decay = np.ones(9, np.float32)
    logits = np.zeros((5, 2, 256), np.float32)
    copy_head_forward(tokens, weight, decay, 1.0, 1.0, logits=logits)
    inner_padding = tokens.copy()
    inner_padding[1] = -1
    for tokens_arg, weight_arg, decay_arg, out in (
        (tokens + 256, weight, decay, logits),
        (tokens - 1, weight, decay, logits),
        (inner_padding, weight, decay, logits[:2]),
        (tokens, weight[:1], decay, logits),
        (tokens, np.ones(257, np.float32), decay, logits),
        (tokens, weight, decay[:0], logits),
        (tokens[:3], weight, decay, logits),
        (tokens, weight, decay, logits[:, :1]),
        (np.asfortranarray(tokens), weight, decay, logits),
    ):
        with pytest.raises(ValueError):
            copy_head_forward(tokens_arg, weight_arg, decay_arg, 1.0, 1.0, logits=out)
