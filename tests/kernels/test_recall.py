"""Recall in compiled code against its twin in torch, of double precision: what is recalled, and the gradients."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from spikemesh.kernels import native, recall_backward, recall_forward
from spikemesh.snn import copy_head
from spikemesh.snn.copy_head import GAIN_UNIT, Recall
from tests.kernels.floats import Guarded
from tests.kernels.implementations import COMPILED, using

pytestmark = pytest.mark.skipif(native is None, reason="the kernels are not compiled")


@pytest.mark.parametrize("name", COMPILED)
@settings(max_examples=30)
@given(
    length=st.integers(1, 80),
    earlier=st.integers(0, 60),
    unknown=st.integers(0, 20),
    batch=st.integers(1, 3),
    longest=st.sampled_from([1, 2, 7, 255]),
    span=st.sampled_from([1, 5, 8, 33, 4096]),
    num_letters=st.sampled_from([1, 2, 5]),
    seed=st.integers(0, 2**32),
)
def test_recall_is_that_of_the_module(
    name: str, length: int, earlier: int, unknown: int, batch: int, longest: int, span: int, num_letters: int, seed: int
) -> None:
    random = torch.Generator().manual_seed(seed)
    twin = Recall(longest).double()
    with torch.no_grad():
        twin.decay_logit.uniform_(1.0, 6.0, generator=random)
        for values in (twin.agreement, twin.prior, twin.gain):
            values.normal_(generator=random)
    tokens = torch.randint(97, 97 + num_letters, (earlier + length, batch), generator=random)
    tokens[: min(earlier, unknown)] = -1
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(copy_head, "SPAN", span)
        expected = twin(tokens, length)
    grad = torch.randn(expected.shape, generator=random)
    expected.backward(grad)

    distances = torch.arange(1, span + 1)
    weight, decayed = torch.exp(twin.agreement), torch.sigmoid(twin.decay_logit) ** distances
    numbers = [np.pad(weight.detach().float().numpy(), (1, 0)), decayed.detach().float().numpy()]
    prior, gain = torch.exp(twin.prior).item(), GAIN_UNIT * twin.gain.item()
    guarded = Guarded()
    recalled = guarded.room((length, batch, 256))
    with using(name):
        recall_forward(tokens.numpy(), *numbers, prior, gain, recalled=recalled)
        grads = recall_backward(tokens.numpy(), *numbers, prior, gain, grad.float().numpy())
    guarded.check()
    np.testing.assert_allclose(recalled, expected.detach().numpy(), rtol=1e-4, atol=1e-5)
    by_decay = (grads[1] * distances.numpy() * numbers[1]).sum() * (1 - torch.sigmoid(twin.decay_logit).item())
    ours = [grads[0][1:] * numbers[0][1:], by_decay, grads[2][0] * prior, grads[2][1] * GAIN_UNIT]
    for one, theirs in zip(ours, (twin.agreement, twin.decay_logit, twin.prior, twin.gain), strict=True):
        assert theirs.grad is not None
        np.testing.assert_allclose(np.atleast_1d(one), theirs.grad.numpy(), rtol=1e-3, atol=2e-3)


def test_arrays_that_do_not_fit_are_refused() -> None:
    tokens, weight, decayed = np.zeros((5, 2), np.int64), np.ones(4, np.float32), np.ones(9, np.float32)
    recalled = np.zeros((5, 2, 256), np.float32)
    recall_forward(tokens, weight, decayed, 1.0, 1.0, recalled=recalled)
    between = tokens.copy()
    between[1] = -1
    for given_tokens, given_weight, given_decayed, room in (
        (tokens + 256, weight, decayed, recalled),
        (tokens - 1, weight, decayed, recalled),
        (between, weight, decayed, recalled[:2]),
        (tokens, weight[:1], decayed, recalled),
        (tokens, np.ones(257, np.float32), decayed, recalled),
        (tokens, weight, decayed[:0], recalled),
        (tokens[:3], weight, decayed, recalled),
        (tokens, weight, decayed, recalled[:, :1]),
        (np.asfortranarray(tokens), weight, decayed, recalled),
    ):
        with pytest.raises(ValueError):
            recall_forward(given_tokens, given_weight, given_decayed, 1.0, 1.0, recalled=room)
