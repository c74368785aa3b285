"""Test the logits and gradients of the compiled copy head against the torch code in double precision."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from spikemesh.kernels.spiking.copy_head import CopyFactors, copy_head_backward, copy_head_forward
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.models.spiking.layers.copy_head import compute_copy_head
from tests.kernels.guards import GuardedArrays
from tests.kernels.implementations import COMPILED, using


@pytest.mark.parametrize("name", COMPILED)
@settings(max_examples=30)
@given(
    length=st.integers(1, 80),
    prefix_length=st.integers(0, 60),
    num_ends=st.integers(0, 9),
    batch=st.integers(1, 3),
    max_match=st.sampled_from([1, 2, 7, 255]),
    window=st.sampled_from([1, 5, 8, 33, 1024]),
    num_distinct=st.sampled_from([1, 2, 5, 40]),
    seed=st.integers(0, 2**32),
)
def test_kernels_match_torch(
    name: str,
    length: int,
    prefix_length: int,
    num_ends: int,
    batch: int,
    max_match: int,
    window: int,
    num_distinct: int,
    seed: int,
) -> None:
    rng = np.random.default_rng(seed)
    vocab_size = END_OF_TEXT + 1 + num_distinct
    tokens = rng.integers(END_OF_TEXT + 1, vocab_size, (prefix_length + length, batch))
    tokens.flat[rng.integers(tokens.size, size=num_ends)] = END_OF_TEXT
    logits = 3 * rng.standard_normal((length, batch, vocab_size), np.float32)
    grad_output = rng.standard_normal(logits.shape, np.float32)
    weight = np.exp(rng.standard_normal(max_match + 1, np.float32))
    decay = rng.uniform(0.1, 1, window).astype(np.float32)
    factors = CopyFactors(weight, decay, gain=rng.normal(), damping=rng.uniform(-0.5, 1.5))

    inputs = [torch.tensor(values, dtype=torch.float64, requires_grad=True) for values in (logits, *factors)]
    expected = compute_copy_head(inputs[0], torch.from_numpy(tokens), *inputs[1:])
    expected_grads = torch.autograd.grad(expected, inputs, torch.from_numpy(grad_output).double())

    guarded = GuardedArrays()
    output = guarded.allocate(logits.shape)
    grad_logits = guarded.allocate(logits.shape)
    with using(name):
        copy_head_forward(logits, tokens, factors, output=output)
        grads = copy_head_backward(logits, tokens, factors, grad_output, grad_logits=grad_logits)
    guarded.check()
    np.testing.assert_allclose(output, expected.detach().numpy(), rtol=1e-4, atol=1e-4)
    for actual, expected_grad in zip((grad_logits, *grads), expected_grads, strict=True):
        np.testing.assert_allclose(actual, expected_grad.numpy(), rtol=1e-3, atol=2e-3)


def test_rejects_mismatched_arrays() -> None:
    tokens = np.zeros((5, 2), np.int64)
    factors = CopyFactors(np.ones(4, np.float32), np.ones(9, np.float32), 1.0, 1.0)
    logits = np.zeros((5, 2, 300), np.float32)
    valid = {"logits": logits, "tokens": tokens, "factors": factors, "output": np.empty_like(logits)}
    copy_head_forward(**valid)
    too_few_tokens = np.zeros((5, 2, END_OF_TEXT), np.float32)
    for change in (
        {"tokens": tokens + 300},
        {"tokens": tokens - 1},
        {"tokens": tokens[:3]},
        {"tokens": np.asfortranarray(tokens)},
        {"factors": factors._replace(weight=factors.weight[:1])},
        {"factors": factors._replace(weight=np.ones(257, np.float32))},
        {"factors": factors._replace(decay=factors.decay[:0])},
        {"output": logits[:4]},
        {"logits": too_few_tokens, "output": too_few_tokens.copy()},
    ):
        with pytest.raises(ValueError):
            copy_head_forward(**valid | change)
    with pytest.raises(ValueError):
        copy_head_backward(logits, tokens, factors, logits[:4], grad_logits=np.empty_like(logits))
