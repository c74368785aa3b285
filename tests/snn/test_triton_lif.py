"""Tests of the Triton kernels against the reference implementation, using Triton's CPU interpreter."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

from spikemesh.snn.functional import _LeakyIntegral, _Lif

SLOPE = 1.3


@pytest.fixture(scope="module")
def kernel() -> Any:
    """Import `TritonLif` in interpreter mode, which Triton selects at import time."""
    pytest.importorskip("triton")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TRITON_INTERPRET", "1")
        from spikemesh.snn.triton_lif import TritonLif
    return TritonLif


def make_inputs(shape: tuple[int, int, int], dtype: torch.dtype) -> list[Tensor]:
    """Return inputs that are multiples of 1/4, so that rounding cannot affect a threshold comparison."""
    length, batch, neurons = shape
    random = torch.Generator().manual_seed(sum(shape))

    def quarters(*size: int, low: int, high: int) -> Tensor:
        return torch.randint(low, high, size, generator=random).float() / 4

    x = quarters(length, batch, neurons, low=-4, high=7).to(dtype)
    v0, beta = quarters(batch, neurons, low=-3, high=9), quarters(neurons, low=0, high=4)
    return [x, v0, beta, quarters(neurons, low=1, high=6)]


def run(function: Any, inputs: list[Tensor], *options: object) -> list[Tensor]:
    """Return the outputs of an autograd function, followed by the gradients of its inputs."""
    inputs = [tensor.clone().requires_grad_() for tensor in inputs]
    result = function.apply(*inputs, *options)
    outputs = result if isinstance(result, tuple) else (result, result[-1])
    random = torch.Generator().manual_seed(1)
    weights = [torch.randn(part.shape, generator=random).bfloat16().float() for part in outputs]
    sum((part.float() * weight).sum() for part, weight in zip(outputs, weights, strict=True)).backward()
    return [part.detach() for part in outputs] + [tensor.grad for tensor in inputs if tensor.grad is not None]


SHAPES = [(1, 1, 1), (2, 3, 5), (7, 4, 32), (5, 3, 127), (4, 2, 64), (6, 13, 21)]


@pytest.mark.parametrize("bursts", [False, True])
@pytest.mark.parametrize("shape", SHAPES)
def test_lif_matches_reference(kernel: Any, shape: tuple[int, int, int], bursts: bool) -> None:
    inputs = make_inputs(shape, torch.float32)
    actual, expected = run(kernel, inputs, SLOPE, bursts), run(_Lif, inputs, SLOPE, bursts)
    assert len(actual) == len(expected) == 6
    for one, other in zip(actual[:2], expected[:2], strict=True):
        assert torch.equal(one, other)
    for one, other in zip(actual[2:], expected[2:], strict=True):
        torch.testing.assert_close(one, other, rtol=1e-5, atol=1e-5)
    if shape[0] > 4:
        assert 0.1 < actual[0].mean() < (1.8 if bursts else 0.9)


@pytest.mark.parametrize("shape", SHAPES)
def test_leaky_integral_matches_reference(kernel: Any, shape: tuple[int, int, int]) -> None:
    inputs = make_inputs(shape, torch.float32)[:3]
    for one, other in zip(run(kernel, inputs, None, 0.0), run(_LeakyIntegral, inputs), strict=True):
        torch.testing.assert_close(one, other, rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("fires", [True, False])
def test_empty_sequence_leaves_state_unchanged(kernel: Any, fires: bool) -> None:
    inputs = make_inputs((0, 3, 5), torch.float32)
    y, v, _, grad_v0, *others = run(kernel, inputs if fires else inputs[:3], *([] if fires else [None]), SLOPE)
    assert y.shape == (0, 3, 5) and torch.equal(v, inputs[1]) and bool(grad_v0.any())
    assert not any(grad.any() for grad in others)


def test_bfloat16_currents_keep_float32_potentials(kernel: Any) -> None:
    """Multiples of 1/4 are exact in bfloat16, so potentials and parameter gradients must match float32."""
    inputs = make_inputs((6, 4, 33), torch.bfloat16)
    spikes, v, grad_x, *grads = run(kernel, inputs, SLOPE)
    inputs[0] = inputs[0].float()
    expected, expected_v, expected_grad_x, *expected_grads = run(_Lif, inputs, SLOPE)
    assert spikes.dtype == grad_x.dtype == torch.bfloat16 and v.dtype == torch.float32
    assert torch.equal(spikes.float(), expected) and torch.equal(v, expected_v)
    torch.testing.assert_close(grad_x.float(), expected_grad_x, rtol=1e-2, atol=1e-2)
    for one, other in zip(grads, expected_grads, strict=True):
        torch.testing.assert_close(one, other, rtol=1e-5, atol=1e-5)
