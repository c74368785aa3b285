"""Tests of the hand-written forward and backward passes against plain autograd."""

from __future__ import annotations

import math
from typing import Any

import pytest
import torch
from torch import Tensor

from spikemesh.lm.layers import LIF, BlockSparseLinear, lif, lif_step
from spikemesh.lm.layers.functional import arctan_surrogate, leaky_integral

SLOPE = 1.3


class _SurrogateStep(torch.autograd.Function):
    """A step function with the arctangent surrogate gradient."""

    @staticmethod
    def forward(ctx: Any, distance: Tensor) -> Tensor:
        ctx.save_for_backward(distance)
        return (distance >= 0).to(distance.dtype)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> Tensor:
        (distance,) = ctx.saved_tensors
        return grads[0] * arctan_surrogate(distance, SLOPE)


class _SurrogateBurst(torch.autograd.Function):
    """Counts up to 3 spikes. The surrogate gradient is at its maximum between 1 and 3.5 thresholds."""

    @staticmethod
    def forward(ctx: Any, u: Tensor, threshold: Tensor) -> Tensor:
        count = sum(((u >= k * threshold).to(u.dtype) for k in (1, 2, 3)), torch.zeros_like(u))
        ctx.save_for_backward(u, threshold, count)
        return count

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, Tensor]:
        u, threshold, count = ctx.saved_tensors
        outside = torch.where(u < threshold, threshold - u, torch.where(u > 3.5 * threshold, u - 3.5 * threshold, 0))
        grad = grads[0] * arctan_surrogate(outside, SLOPE)
        return grad, -(grad * count.clamp(min=1)).sum(0)


def naive_burst(x: Tensor, v: Tensor, beta: Tensor, threshold: Tensor) -> tuple[Tensor, Tensor]:
    spikes = []
    for x_t in x:
        u = beta * v + x_t
        s = _SurrogateBurst.apply(u, threshold)
        spikes.append(s)
        v = u * (s.detach() == 0)
    return torch.stack(spikes), v


def naive_lif(x: Tensor, v: Tensor, beta: Tensor, threshold: Tensor) -> tuple[Tensor, Tensor]:
    spikes = []
    for x_t in x:
        u = beta * v + x_t
        s = _SurrogateStep.apply(u - threshold)
        spikes.append(s)
        v = u * (1 - s.detach())
    return torch.stack(spikes), v


def make_inputs(seed: int, length: int = 23) -> list[Tensor]:
    g = torch.Generator().manual_seed(seed)
    shapes = ((length, 3, 5), (3, 5), (5,), (5,))
    x, v, beta, threshold = (torch.rand(s, generator=g, dtype=torch.float64) for s in shapes)
    return [t.requires_grad_() for t in (2 * x - 0.4, v, beta, threshold + 0.4)]


@pytest.mark.parametrize("bursts", [False, True])
@pytest.mark.parametrize("seed", range(4))
def test_lif_and_gradients_match_autograd_on_naive_loop(seed: int, bursts: bool) -> None:
    actual, naive = make_inputs(seed), [t.detach().clone().requires_grad_() for t in make_inputs(seed)]
    results = lif(*actual, SLOPE, bursts=bursts), (naive_burst if bursts else naive_lif)(*naive)
    weights = torch.rand(results[0][0].shape, generator=torch.Generator().manual_seed(9), dtype=torch.float64)
    for (s, v), inputs in zip(results, (actual, naive), strict=True):
        ((s * weights).sum() + (v * weights[0]).sum()).backward()
        assert all(tensor.grad is not None and bool((tensor.grad != 0).any()) for tensor in inputs)
    assert torch.equal(results[0][0], results[1][0])
    assert 0.1 < float(results[0][0].detach().mean()) < 0.9
    torch.testing.assert_close(results[0][1], results[1][1], rtol=0, atol=1e-12)
    for a, b in zip(actual, naive, strict=True):
        torch.testing.assert_close(a.grad, b.grad, rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_missing_initial_potential_means_zeros(dtype: torch.dtype) -> None:
    results = []
    for start in (None, torch.zeros(3, 5, dtype=dtype)):
        x, _, beta, threshold = (values.detach().to(dtype).requires_grad_() for values in make_inputs(2))
        spikes, v = lif(x, start, beta, threshold)
        spikes.sum().backward()
        results.append([spikes, v, x.grad, beta.grad, threshold.grad])
    assert all(torch.equal(one, other) for one, other in zip(*results, strict=True))


@pytest.mark.parametrize("float64_name", ["beta", "threshold", "v"])
def test_float64_parameters_get_float64_gradients(float64_name: str) -> None:
    """NumPy defaults to float64, whereas the compiled kernels support only float32."""
    names = ("x", "v", "beta", "threshold")
    all_float32 = [value.detach().float().requires_grad_() for value in make_inputs(3)]
    mixed = [
        v.detach().to(torch.float64 if n == float64_name else torch.float32).requires_grad_()
        for n, v in zip(names, all_float32, strict=True)
    ]
    for values in (all_float32, mixed):
        spikes, v = lif(*values, SLOPE)
        (spikes.sum() + v.sum()).backward()
    for name, one, other in zip(names, all_float32, mixed, strict=True):
        assert other.grad is not None and other.grad.dtype == other.dtype, name
        torch.testing.assert_close(one.grad, other.grad.float(), rtol=1e-4, atol=1e-5, msg=name)


@pytest.mark.parametrize(
    ("shapes", "expected_text"),
    [
        (((4, 8), None, (8,), (8,)), "currents [4, 8]"),
        (((4, 2, 7), None, (8,), (7,)), "[8] and [7]"),
        (((4, 2, 8), (3, 8), (8,), (8,)), "[3, 8]"),
    ],
)
def test_lif_rejects_mismatched_shapes(shapes: tuple[tuple[int, ...] | None, ...], expected_text: str) -> None:
    x, v, beta, threshold = (None if shape is None else torch.ones(shape) for shape in shapes)
    assert x is not None and beta is not None and threshold is not None
    with pytest.raises(ValueError, match="expected currents") as error:
        lif(x, v, beta, threshold)
    assert expected_text in str(error.value)


@pytest.mark.parametrize("beta", [0.0, 1.0, -0.5, math.nan])
def test_lif_module_rejects_beta_outside_unit_interval(beta: float) -> None:
    with pytest.raises(ValueError, match=rf"must be in \(0, 1\), got {beta}"):
        LIF(8, beta=beta, surrogate_slope=2.0)


def test_torch_compile_works_around_lif_and_block_sparse_linear() -> None:
    neurons = LIF(8, beta=0.9, surrogate_slope=SLOPE)
    synapses = BlockSparseLinear(8, 8, 4)
    torch.nn.init.constant_(synapses.weight, 2.0)
    x = (torch.rand(5, 2, 8, generator=torch.Generator().manual_seed(3)) < 0.5).float()

    def network(x: Tensor) -> Tensor:
        return neurons(synapses(x) + 0.1)[0]

    assert torch.equal(torch.compile(network, backend="eager")(x), network(x)) and network(x).any()


def test_lif_matches_repeated_lif_step() -> None:
    x, v, beta, threshold = (t.detach() for t in make_inputs(7))
    spikes, last = lif(x, v, beta, threshold)
    for t in range(len(x)):
        s, v = lif_step(x[t], v, beta, threshold)
        assert torch.equal(s, spikes[t])
    assert torch.equal(v, last)


def test_potential_resets_after_spike_and_decays_otherwise() -> None:
    one, beta = torch.ones(1), torch.tensor([0.5])
    x = torch.tensor([[[0.75]], [[0.75]], [[0.5]]])
    spikes, v = lif(x, torch.zeros(1, 1), beta, one)
    assert spikes.flatten().tolist() == [0.0, 1.0, 0.0]  # 0.75; 0.375 + 0.75 = 1.125 fires; 0 + 0.5
    assert v.item() == 0.5


def test_potential_equal_to_threshold_fires() -> None:
    spikes, v = lif(torch.ones(1, 1, 1), torch.zeros(1, 1), torch.zeros(1), torch.ones(1))
    assert spikes.item() == 1.0 and v.item() == 0.0


def test_backward_twice_gives_the_same_gradient() -> None:
    x, v, beta, threshold = make_inputs(2)
    spikes, _ = lif(x, v, beta, threshold)
    first = torch.autograd.grad(spikes.sum(), (x, beta), retain_graph=True)
    second = torch.autograd.grad(spikes.sum(), (x, beta))
    assert all(torch.equal(a, b) for a, b in zip(first, second, strict=True))


def test_surrogate_is_derivative_of_arctangent() -> None:
    distance = torch.linspace(-3, 3, 41, dtype=torch.float64, requires_grad=True)
    step = torch.atan(torch.pi / 2 * SLOPE * distance) / torch.pi + 0.5
    (slope,) = torch.autograd.grad(step.sum(), distance)
    torch.testing.assert_close(arctan_surrogate(distance.detach(), SLOPE), slope)


def test_leaky_integral_and_its_gradient() -> None:
    x, y0, beta, _ = make_inputs(1, length=6)
    assert torch.autograd.gradcheck(leaky_integral, (x, y0, beta))
    y = y0
    for x_t, y_t in zip(x, leaky_integral(x, y0, beta), strict=True):
        y = beta * y + x_t
        torch.testing.assert_close(y, y_t)
